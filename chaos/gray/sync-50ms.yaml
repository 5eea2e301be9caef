# Each sync of a node takes 50 ms.
apiVersion: chaos.falconq.io/v1
kind: IOChaos
metadata:
  name: sync-50ms
  annotations:
    chaos.falconq.io/effect: 50ms
spec:
  action: latency
  methods: [FSYNC]
  delay: 50ms
  mode: one
  duration: 10s
  selector:
    labelSelectors:
      falconq.io/role: leader
