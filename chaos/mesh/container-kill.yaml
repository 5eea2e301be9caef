# Crashes one node with SIGKILL. The kubelet restarts the container in the same pod.
apiVersion: chaos-mesh.org/v1alpha1
kind: PodChaos
metadata:
  name: container-kill
  namespace: falconq
spec:
  action: container-kill
  mode: one
  containerNames: [falconq]
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
