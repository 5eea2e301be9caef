# Crashes the leader with SIGKILL, so the others must notice and elect a new one.
# It selects by role, so it hits nothing until you have run: kubectl apply -f chaos/mesh/judge/labeller.yaml
apiVersion: chaos-mesh.org/v1alpha1
kind: PodChaos
metadata:
  name: container-kill-leader
  namespace: falconq
spec:
  action: container-kill
  mode: one
  containerNames: [falconq]
  selector:
    namespaces: [falconq]
    labelSelectors:
      app.kubernetes.io/name: falconq
      falconq.io/role: leader
