# The nodes of all shards reach each other's shard port. Raft stays within each shard.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: falconq-shards
  labels:
    app.kubernetes.io/name: falconq
spec:
  podSelector:
    matchLabels:
      falconq.io/node: "true"
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              falconq.io/node: "true"
      ports:
        - port: shard
          protocol: TCP
  egress:
    - to:
        - podSelector:
            matchLabels:
              falconq.io/node: "true"
      ports:
        - port: shard
          protocol: TCP
