# A node's process runs for 20 ms of each 250.
apiVersion: chaos.falconq.io/v1
kind: ProcessChaos
metadata:
  name: throttled-20-of-250ms
spec:
  action: pause
  pulse:
    active: 230ms
    rest: 20ms
  mode: one
  duration: 10s
  selector:
    labelSelectors:
      falconq.io/role: leader
