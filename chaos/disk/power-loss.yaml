# All nodes lose power at once, and with it the data that they have not synced.
apiVersion: chaos.falconq.io/v1
kind: DiskChaos
metadata:
  name: power-loss
spec:
  action: power-loss
  mode: all
  duration: 500ms
