# Drops the leader's packets to the other nodes. It still receives theirs.
# It selects by role, so it hits nothing until you have run: kubectl apply -f chaos/mesh/judge/labeller.yaml
apiVersion: chaos-mesh.org/v1alpha1
kind: NetworkChaos
metadata:
  name: partition-one-way
  namespace: falconq
spec:
  action: partition
  mode: all
  direction: to
  duration: 20s
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
      falconq.io/role: leader
  target:
    mode: all
    selector:
      namespaces: [falconq]
      labelSelectors:
        app.kubernetes.io/name: falconq
        falconq.io/role: follower
