# Without KEDA: Kubernetes' own autoscaler, if an adapter (prometheus-adapter) gives it the cluster's metrics.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: builder
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: builder
  minReplicas: 1
  maxReplicas: 20
  # Kubernetes adds up the series of all priorities, and takes the larger answer: one worker for every 10 jobs that wait
  # for their first try, or for every 10 that have begun.
  metrics:
    - type: External
      external:
        metric:
          name: falconq_consumer_lag_messages
          selector:
            matchLabels:
              topic: apps
        target:
          type: AverageValue
          averageValue: "10"
    - type: External
      external:
        metric:
          name: falconq_consumer_in_flight_messages
          selector:
            matchLabels:
              topic: apps
        target:
          type: AverageValue
          averageValue: "10"
