# Deletes one pod every minute, for as long as this is applied. Each node still gets SIGTERM first.
apiVersion: chaos-mesh.org/v1alpha1
kind: Schedule
metadata:
  name: pod-kill-every-minute
  namespace: falconq
spec:
  schedule: "@every 1m"
  type: PodChaos
  concurrencyPolicy: Forbid
  historyLimit: 5
  podChaos:
    action: pod-kill
    mode: one
    gracePeriod: 0
    selector:
      namespaces: [falconq]
      labelSelectors:
        app.kubernetes.io/name: falconq
