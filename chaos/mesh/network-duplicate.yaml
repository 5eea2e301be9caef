# One packet in five is duplicated.
apiVersion: chaos-mesh.org/v1alpha1
kind: NetworkChaos
metadata:
  name: network-duplicate
  namespace: falconq
spec:
  action: duplicate
  duplicate:
    duplicate: "20"
    correlation: "0"
  mode: all
  direction: to
  duration: 20s
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
  target:
    mode: all
    selector:
      namespaces: [falconq]
      labelSelectors:
        app.kubernetes.io/name: falconq
