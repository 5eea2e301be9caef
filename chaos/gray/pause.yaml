# A node's process is stopped. Its kernel still accepts connections.
apiVersion: chaos.falconq.io/v1
kind: ProcessChaos
metadata:
  name: pause
spec:
  action: pause
  mode: one
  duration: 10s
  selector:
    labelSelectors:
      falconq.io/role: leader
