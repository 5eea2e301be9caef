# One worker without an autoscaler.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: shop
resources:
  - deployment.yaml
configMapGenerator:
  - name: billing
    files: [worker.py]
images:
  - name: falconq-cluster
    newTag: 0.9.0.dev0
