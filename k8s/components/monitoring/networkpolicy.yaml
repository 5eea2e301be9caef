# Prometheus, by the label that its operator gives its pods, in whatever namespace.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: falconq-metrics
  labels:
    app.kubernetes.io/name: falconq
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [falconq, falconq-shard]}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector: {}
          podSelector:
            matchLabels:
              app.kubernetes.io/name: prometheus
      ports:
        - port: http
          protocol: TCP
