# One small node, to try: it survives restarts, not the loss of its disk. Its namespace is k8s/namespace-dev.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: falconq-dev
resources:
  - ../../base
images:
  - name: falconq-cluster
    newTag: 0.9.0.dev0
patches:
  - path: small.yaml
