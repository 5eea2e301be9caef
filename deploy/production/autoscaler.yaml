# KEDA starts as many of the workers as the queue `apps` needs.
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: builder
spec:
  secretTargetRef:
    - {parameter: token, name: falconq-autoscaler-token, key: token}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: builder
spec:
  scaleTargetRef:
    name: builder
  pollingInterval: 10 # Seconds.
  minReplicaCount: 0
  # More workers than the queue's rate keeps busy would not help: 20 jobs a second of two seconds each need four.
  maxReplicaCount: 4
  triggers:
    # One worker for every 10 jobs that are running or due, because that is its `concurrency`.
    - type: metrics-api
      authenticationRef:
        name: builder
      metadata:
        url: https://falconq.falconq:8080/v1/topics/apps
        authMode: bearer
        valueLocation: stored.workload
        targetValue: "10"
