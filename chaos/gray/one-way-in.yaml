# The other members' packets to a node are dropped. They still receive its own.
apiVersion: chaos.falconq.io/v1
kind: NetworkChaos
metadata:
  name: one-way-in
spec:
  action: partition
  direction: from
  target:
    mode: all
  mode: one
  duration: 10s
  selector:
    labelSelectors:
      falconq.io/role: leader
