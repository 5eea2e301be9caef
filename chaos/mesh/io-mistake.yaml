# A follower's disk replaces part of some writes with zeros. That disk must be replaced afterwards.
# It selects by role, so it hits nothing until you have run: kubectl apply -f chaos/mesh/judge/labeller.yaml
apiVersion: chaos-mesh.org/v1alpha1
kind: IOChaos
metadata:
  name: io-mistake
  namespace: falconq
spec:
  volumePath: /var/lib/falconq
  path: /var/lib/falconq/**/*
  containerNames: [falconq]
  action: mistake
  mode: one
  mistake:
    filling: zero
    maxOccurrences: 1
    maxLength: 64
  percent: 10
  methods: [WRITE]
  duration: 20s
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
      falconq.io/role: follower
