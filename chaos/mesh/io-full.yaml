# The leader's disk is full (ENOSPC).
# It selects by role, so it hits nothing until you have run: kubectl apply -f chaos/mesh/judge/labeller.yaml
apiVersion: chaos-mesh.org/v1alpha1
kind: IOChaos
metadata:
  name: io-full
  namespace: falconq
spec:
  volumePath: /var/lib/falconq
  path: /var/lib/falconq/**/*
  containerNames: [falconq]
  action: fault
  mode: one
  errno: 28
  percent: 100
  methods: [WRITE]
  duration: 20s
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
      falconq.io/role: leader
