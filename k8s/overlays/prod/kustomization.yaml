# Three members, each on a machine of its own.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: falconq
resources:
  - ../../base
images:
  - name: falconq-cluster
    newTag: 0.9.0.dev0
