# A node's machine drops all packets, also those of clients.
apiVersion: chaos.falconq.io/v1
kind: NetworkChaos
metadata:
  name: packets-dropped
spec:
  action: partition
  direction: both
  mode: one
  duration: 10s
  selector:
    labelSelectors:
      falconq.io/role: leader
