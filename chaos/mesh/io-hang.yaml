# The leader's disk hangs, so it steps down.
# It selects by role, so it hits nothing until you have run: kubectl apply -f chaos/mesh/judge/labeller.yaml
apiVersion: chaos-mesh.org/v1alpha1
kind: IOChaos
metadata:
  name: io-hang
  namespace: falconq
spec:
  volumePath: /var/lib/falconq
  path: /var/lib/falconq/**/*
  containerNames: [falconq]
  action: latency
  mode: one
  delay: 10s
  percent: 100
  methods: [FSYNC]
  duration: 20s
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
      falconq.io/role: leader
