# Each sync of every node takes a second.
apiVersion: chaos.falconq.io/v1
kind: IOChaos
metadata:
  name: all-syncs-1s
  annotations:
    chaos.falconq.io/effect: 1s
spec:
  action: latency
  methods: [FSYNC]
  delay: 1s
  mode: all
  duration: 15s
