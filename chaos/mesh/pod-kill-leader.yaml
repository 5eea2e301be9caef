# Deletes the leader's pod. The node still gets SIGTERM, so it can usually hand its leadership over.
# It selects by role, so it hits nothing until you have run: kubectl apply -f chaos/mesh/judge/labeller.yaml
apiVersion: chaos-mesh.org/v1alpha1
kind: PodChaos
metadata:
  name: pod-kill-leader
  namespace: falconq
spec:
  action: pod-kill
  mode: one
  gracePeriod: 0
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
      falconq.io/role: leader
