# A node is cut off from the other members for one second of each two.
apiVersion: chaos.falconq.io/v1
kind: NetworkChaos
metadata:
  name: flapping-link
spec:
  action: partition
  direction: both
  pulse:
    active: 1s
    rest: 1s
  target:
    mode: all
  mode: one
  duration: 10s
  selector:
    labelSelectors:
      falconq.io/role: leader
