# KEDA asks a node how many jobs of the queue `orders` are running or due, and starts as many workers as they need.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: billing
spec:
  scaleTargetRef:
    name: billing
  pollingInterval: 10 # Seconds.
  cooldownPeriod: 120 # Seconds without any message until the last worker goes.
  minReplicaCount: 0
  maxReplicaCount: 20
  triggers:
    # One worker for every 10 jobs, because that is its `concurrency`.
    - type: metrics-api
      metadata:
        url: http://falconq.falconq:8080/v1/topics/orders
        valueLocation: stored.workload
        targetValue: "10"
