# A node's packets to the other members are dropped. It still receives theirs.
apiVersion: chaos.falconq.io/v1
kind: NetworkChaos
metadata:
  name: one-way-out
spec:
  action: partition
  direction: to
  target:
    mode: all
  mode: one
  duration: 10s
  selector:
    labelSelectors:
      falconq.io/role: leader
