# It asks the nodes, and nobody asks it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: falconq-backup
  labels:
    app.kubernetes.io/name: falconq-backup
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: falconq-backup
  policyTypes: [Ingress, Egress]
  egress:
    - to:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [falconq, falconq-shard]}
      ports:
        - port: http
          protocol: TCP
    - to:
        - namespaceSelector: {}
      ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
