# A node is cut off from the other members. Its clients still reach it.
apiVersion: chaos.falconq.io/v1
kind: NetworkChaos
metadata:
  name: cut-off
spec:
  action: partition
  direction: both
  target:
    mode: all
  mode: one
  duration: 10s
  selector:
    labelSelectors:
      falconq.io/role: leader
