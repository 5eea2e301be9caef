# Without KEDA: Kubernetes' own autoscaler, if an adapter (prometheus-adapter) gives it the cluster's metrics.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: billing
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: billing
  minReplicas: 1
  maxReplicas: 20
  metrics:
    - type: External
      external:
        metric:
          name: falconq_consumer_lag_messages
          selector:
            matchLabels:
              topic: orders
              consumer: billing
              priority: high
        target:
          type: AverageValue
          averageValue: "10"
    # Twice as many workers if the oldest urgent message is twice as old as 30 seconds. The larger answer counts.
    - type: External
      external:
        metric:
          name: falconq_consumer_oldest_age_seconds
          selector:
            matchLabels:
              topic: orders
              consumer: billing
              priority: high
        target:
          type: Value
          value: "30"
