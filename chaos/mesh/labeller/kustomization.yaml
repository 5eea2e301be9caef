# Labels the pods as leaders and followers, so that experiments can select them. k8s/components/chaos includes it.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: falconq
resources:
  - labeller.yaml
