# Instead of scaledobject.yaml: by how long the oldest message has waited, which Prometheus knows.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: billing
spec:
  scaleTargetRef:
    name: billing
  minReplicaCount: 1 # The age grows only while somebody works too slowly.
  maxReplicaCount: 20
  triggers:
    # Twice as many workers if the oldest urgent message is twice as old as 30 seconds. While forwards wait for room,
    # more workers would not help, so each query then stops at its threshold.
    - type: prometheus
      metricType: Value
      metadata:
        serverAddress: http://prometheus-operated.monitoring:9090
        query: >-
          clamp_max(max(falconq_consumer_oldest_age_seconds{topic="orders", consumer="billing", priority="high"}), 30)
          and max(falconq_consumer_is_waiting_for_room{topic="orders", consumer="billing"}) == 1
          or max(falconq_consumer_oldest_age_seconds{topic="orders", consumer="billing", priority="high"})
        threshold: "30"
    - type: prometheus
      metricType: Value
      metadata:
        serverAddress: http://prometheus-operated.monitoring:9090
        query: >-
          clamp_max(max(falconq_consumer_oldest_age_seconds{topic="orders", consumer="billing", priority="low"}), 600)
          and max(falconq_consumer_is_waiting_for_room{topic="orders", consumer="billing"}) == 1
          or max(falconq_consumer_oldest_age_seconds{topic="orders", consumer="billing", priority="low"})
        threshold: "600"
