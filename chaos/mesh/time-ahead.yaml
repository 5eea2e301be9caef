# A follower's wall clock jumps ahead by an hour.
# It selects by role, so it hits nothing until you have run: kubectl apply -f chaos/mesh/judge/labeller.yaml
apiVersion: chaos-mesh.org/v1alpha1
kind: TimeChaos
metadata:
  name: time-ahead
  namespace: falconq
spec:
  mode: one
  timeOffset: 1h
  clockIds: [CLOCK_REALTIME]
  duration: 20s
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
      falconq.io/role: follower
