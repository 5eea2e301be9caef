# A node's links carry one megabit per second, while the cluster is offered three.
apiVersion: chaos.falconq.io/v1
kind: NetworkChaos
metadata:
  name: slow-link
  annotations:
    chaos.falconq.io/traffic: 3mbit
    # The node still responds, so its clients stay until it lags by lag_ms_max.
    chaos.falconq.io/pause: 2500ms
spec:
  action: bandwidth
  direction: both
  bandwidth:
    rate: 1mbit
    limit: 200000
  mode: one
  duration: 10s
  selector:
    labelSelectors:
      falconq.io/role: leader
