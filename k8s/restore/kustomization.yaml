# A pod on the volume of falconq-0 while no node runs: for k8s/scripts/restore.sh, and for work by hand.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: falconq
resources:
  - networkpolicy.yaml
  - pod.yaml
images:
  - name: falconq-cluster
    newTag: 0.3.0.dev0
