# Many publishers send batches, while a busy process competes with each node.
apiVersion: chaos.falconq.io/v1
kind: StressChaos
metadata:
  name: overload
  annotations:
    chaos.falconq.io/publishers: "768"
    chaos.falconq.io/batch: "100"
    chaos.falconq.io/effect: 500ms
spec:
  stressors:
    cpu:
      workers: 1
  mode: all
  duration: 15s
