# A node's process runs for 10 ms of each 500.
apiVersion: chaos.falconq.io/v1
kind: ProcessChaos
metadata:
  name: throttled-10-of-500ms
  annotations:
    # A leader stays if both followers have drawn an election timeout that is longer than its stalls.
    chaos.falconq.io/pause: 7500ms
    # A load balancer may keep this node, and clients stay for seven seconds with an address that responds to probes.
    chaos.falconq.io/balanced-pause: 7500ms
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
