# A node's process runs for 10 ms of each 500.
apiVersion: chaos.falconq.io/v1
kind: ProcessChaos
metadata:
  name: throttled-10-of-500ms
  annotations:
    # The node still passes some checks of its readiness, so a load balancer keeps sending clients to it.
    chaos.falconq.io/pause: 2500ms
spec:
  action: pause
  pulse:
    active: 490ms
    rest: 10ms
  mode: one
  duration: 10s
  selector:
    labelSelectors:
      falconq.io/role: leader
