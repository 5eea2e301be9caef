# An idle pod on the volume of falconq-0. The scripts start it with the cluster's own image, namespace and claims.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: falconq
resources:
  - networkpolicy.yaml
  - pod.yaml
images:
  - name: falconq-cluster
    newTag: 0.9.0.dev0
