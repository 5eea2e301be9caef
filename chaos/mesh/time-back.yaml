# The leader's wall clock jumps back by ten minutes.
# It selects by role, so it hits nothing until you have run: kubectl apply -f chaos/mesh/judge/labeller.yaml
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
