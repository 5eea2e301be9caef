# Each packet between members takes 250 ms.
apiVersion: chaos.falconq.io/v1
kind: NetworkChaos
metadata:
  name: round-trips-500ms
  annotations:
    chaos.falconq.io/effect: 500ms
spec:
  action: delay
  direction: to
  delay:
    latency: 250ms
  target:
    mode: all
  mode: all
  duration: 15s
