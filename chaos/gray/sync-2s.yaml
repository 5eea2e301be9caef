# Each sync of a node takes two seconds.
apiVersion: chaos.falconq.io/v1
kind: IOChaos
metadata:
  name: sync-2s
spec:
  action: latency
  methods: [FSYNC]
  delay: 2s
  mode: one
  duration: 10s
  selector:
    labelSelectors:
      falconq.io/role: leader
