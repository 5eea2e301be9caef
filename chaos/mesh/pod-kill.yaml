# Deletes one pod. The node still gets SIGTERM first; container-kill.yaml crashes it.
apiVersion: chaos-mesh.org/v1alpha1
kind: PodChaos
metadata:
  name: pod-kill
  namespace: falconq
spec:
  action: pod-kill
  mode: one
  gracePeriod: 0
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
