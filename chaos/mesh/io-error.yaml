# One sync in ten fails on a follower (EIO). The node exits rather than trust its disk.
# It selects by role, so it hits nothing until you have run: kubectl apply -f chaos/mesh/judge/labeller.yaml
apiVersion: chaos-mesh.org/v1alpha1
kind: IOChaos
metadata:
  name: io-error
  namespace: falconq
spec:
  volumePath: /var/lib/falconq
  path: /var/lib/falconq/**/*
  containerNames: [falconq]
  action: fault
  mode: one
  errno: 5
  percent: 10
  methods: [FSYNC]
  duration: 20s
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
      falconq.io/role: follower
