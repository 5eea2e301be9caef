# Flips one bit on a node's disk while the node is down. The disk is wiped when the fault ends.
apiVersion: chaos.falconq.io/v1
kind: DiskChaos
metadata:
  name: disk-flip
spec:
  action: flip
  mode: one
  duration: 15s
