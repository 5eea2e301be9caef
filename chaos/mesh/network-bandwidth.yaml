# Limits each node to one megabit per second.
apiVersion: chaos-mesh.org/v1alpha1
kind: NetworkChaos
metadata:
  name: network-bandwidth
  namespace: falconq
spec:
  action: bandwidth
  bandwidth:
    rate: 1mbit
    limit: 200000
    buffer: 20000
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
