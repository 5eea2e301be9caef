# Deletes a follower's pod. The leader and the other follower go on without an election.
# It selects by role, so it hits nothing until you have run: kubectl apply -f chaos/mesh/judge/labeller.yaml
apiVersion: chaos-mesh.org/v1alpha1
kind: PodChaos
metadata:
  name: pod-kill-follower
  namespace: falconq
spec:
  action: pod-kill
  mode: one
  gracePeriod: 0
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
      falconq.io/role: follower
