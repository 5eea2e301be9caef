# The leader's wall clock jumps back by ten minutes.
apiVersion: chaos-mesh.org/v1alpha1
kind: TimeChaos
metadata:
  name: time-back
  namespace: falconq
spec:
  mode: one
  timeOffset: -10m
  clockIds: [CLOCK_REALTIME]
  duration: 20s
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
      falconq.io/role: leader
