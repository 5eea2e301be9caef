# Cuts one follower off from the leader and the other follower.
# It selects by role, so it hits nothing until you have run: kubectl apply -f chaos/mesh/judge/labeller.yaml
apiVersion: chaos-mesh.org/v1alpha1
kind: NetworkChaos
metadata:
  name: partition-halves
  namespace: falconq
spec:
  action: partition
  mode: one
  direction: both
  duration: 20s
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
      falconq.io/role: follower
  target:
    mode: all
    selector:
      namespaces: [falconq]
      labelSelectors:
        app.kubernetes.io/name: falconq
