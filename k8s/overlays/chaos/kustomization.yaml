# The overlay prod with the component chaos. For any other cluster, add that component to your own overlay.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: falconq
resources:
  - ../prod
components:
  - ../../components/chaos
