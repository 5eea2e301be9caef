# All processes stall together, for 150 ms and now and then for 450 ms, as on an oversold machine.
apiVersion: chaos.falconq.io/v1
kind: ProcessChaos
metadata:
  name: stalls-common
  annotations:
    chaos.falconq.io/workers: "1"
    chaos.falconq.io/effect: 150ms
    # The long stalls exceed half of all election timeouts.
    chaos.falconq.io/elections: random
spec:
  action: pause
  pulse:
    active: [150ms, 150ms, 150ms, 150ms, 150ms, 150ms, 150ms, 150ms, 450ms]
    rest: 40ms
  mode: all
  duration: 30s
