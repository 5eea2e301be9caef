# A node's syncs do not end.
apiVersion: chaos.falconq.io/v1
kind: IOChaos
metadata:
  name: disk-stuck
spec:
  action: latency
  methods: [FSYNC]
  delay: 1h
  mode: one
  duration: 10s
  selector:
    labelSelectors:
      falconq.io/role: leader
