# Each sync of every node takes 300 ms.
apiVersion: chaos.falconq.io/v1
kind: IOChaos
metadata:
  name: all-syncs-300ms
  annotations:
    chaos.falconq.io/effect: 300ms
spec:
  action: latency
  methods: [FSYNC]
  delay: 300ms
  mode: all
  duration: 15s
