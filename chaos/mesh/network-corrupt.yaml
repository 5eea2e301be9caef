# One packet in twenty has a flipped bit.
apiVersion: chaos-mesh.org/v1alpha1
kind: NetworkChaos
metadata:
  name: network-corrupt
  namespace: falconq
spec:
  action: corrupt
  corrupt:
    corrupt: "5"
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
