# The leader's disk takes 30 ms for each write.
# It selects by role, so it hits nothing until you have run: kubectl apply -f chaos/mesh/judge/labeller.yaml
apiVersion: chaos-mesh.org/v1alpha1
kind: IOChaos
metadata:
  name: io-latency
  namespace: falconq
spec:
  volumePath: /var/lib/falconq
  path: /var/lib/falconq/**/*
  containerNames: [falconq]
  action: latency
  mode: one
  delay: 30ms
  percent: 100
  methods: [WRITE, FSYNC]
  duration: 20s
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
      falconq.io/role: leader
