# Each sync of a node takes 700 ms.
apiVersion: chaos.falconq.io/v1
kind: IOChaos
metadata:
  name: sync-700ms
spec:
  action: latency
  methods: [FSYNC]
  delay: 700ms
  mode: one
  duration: 10s
  selector:
    labelSelectors:
      falconq.io/role: leader
