# Fills the leader's file system completely.
apiVersion: chaos.falconq.io/v1
kind: DiskChaos
metadata:
  name: disk-full
spec:
  action: full
  mode: one
  duration: 15s
  selector:
    labelSelectors:
      falconq.io/role: leader
