# A node's process is stopped for two seconds.
apiVersion: chaos.falconq.io/v1
kind: ProcessChaos
metadata:
  name: pause-2s
spec:
  action: pause
  mode: one
  duration: 2s
  selector:
    labelSelectors:
      falconq.io/role: leader
