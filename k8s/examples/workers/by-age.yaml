# Scales the workers of deploy/production by how long the oldest job has waited, which Prometheus knows.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: builder
spec:
  scaleTargetRef:
    name: builder
  minReplicaCount: 1 # The age grows only while somebody works too slowly.
  maxReplicaCount: 20
  triggers:
    # Twice as many workers if the oldest job of any priority has waited twice as long as a minute. More workers would
    # not help while the queue is at its rate, or while forwards wait for room, so the query then stops at its threshold.
    - type: prometheus
      metricType: Value
      metadata:
        serverAddress: http://prometheus-operated.monitoring:9090
        query: >-
          clamp_max(max(falconq_consumer_oldest_age_seconds{topic="apps"}), 60)
          and max(falconq_consumer_is_rate_limited{topic="apps"} + falconq_consumer_is_waiting_for_room{topic="apps"}) > 0
          or max(falconq_consumer_oldest_age_seconds{topic="apps"})
        threshold: "60"
