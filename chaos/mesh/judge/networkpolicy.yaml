# The labeller connects to the nodes and the API server, and accepts no connections.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: falconq-labeller
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: falconq-labeller
  policyTypes: [Ingress, Egress]
  egress:
    - to:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [falconq, falconq-shard]}
      ports:
        - port: http
          protocol: TCP
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
    # The API server is not a pod, and its address differs between clusters.
    - ports:
        - port: 443
          protocol: TCP
        - port: 6443
          protocol: TCP
---
# The nodes admit the labeller, the judge, and the status checks of Chaos Mesh's workflows.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: falconq-chaos
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [falconq, falconq-shard]}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchExpressions:
              - key: app.kubernetes.io/name
                operator: In
                values: [falconq-labeller, falconq-judge]
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: chaos-mesh
      ports:
        - port: http
          protocol: TCP
---
# The judge connects to the nodes, and accepts no connections.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: falconq-judge
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: falconq-judge
  policyTypes: [Ingress, Egress]
  egress:
    - to:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [falconq, falconq-shard]}
      ports:
        - port: http
          protocol: TCP
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
