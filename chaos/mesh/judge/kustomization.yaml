# Applies the judge and the labeller together, with your namespace and image. Use them only on a test cluster.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: falconq
resources:
  - job.yaml
  - labeller.yaml
images:
  - name: falconq-cluster
    newName: falconq-cluster # Name the nodes' image here, such as registry.example/team/falconq-cluster.
