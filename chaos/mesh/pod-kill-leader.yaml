# Deletes the leader's pod. The node still gets SIGTERM, and hands its leadership over.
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
