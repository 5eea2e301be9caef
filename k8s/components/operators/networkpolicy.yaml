# Pods of this namespace with this label, and those that make backups.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: falconq-operators
  labels:
    app.kubernetes.io/name: falconq
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [falconq, falconq-shard]}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              falconq.io/operator: "true"
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: falconq-backup
      ports:
        - port: admin
          protocol: TCP
