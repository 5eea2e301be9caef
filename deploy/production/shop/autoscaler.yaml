# KEDA starts as many of the workers as the shop's queues need. A queue without a trigger could be left without workers.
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
  maxReplicaCount: 4
  triggers:
    - type: metrics-api
      authenticationRef:
        name: builder
      metadata:
        url: https://falconq.falconq:8080/v1/topics/shop.orders
        authMode: bearer
        valueLocation: stored.workload
        targetValue: "10"
    - type: metrics-api
      authenticationRef:
        name: builder
      metadata:
        url: https://falconq.falconq:8080/v1/topics/shop.items
        authMode: bearer
        valueLocation: stored.workload
        targetValue: "10"
    - type: metrics-api
      authenticationRef:
        name: builder
      metadata:
        url: https://falconq.falconq:8080/v1/topics/shop.invoices
        authMode: bearer
        valueLocation: stored.workload
        targetValue: "10"
