# Allocates memory beside every node.
apiVersion: chaos-mesh.org/v1alpha1
kind: StressChaos
metadata:
  name: stress-memory
  namespace: falconq
spec:
  mode: all
  stressors:
    memory:
      workers: 1
      size: 128MB
  duration: 20s
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
