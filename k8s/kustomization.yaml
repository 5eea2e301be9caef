# "kubectl apply -k k8s/" applies falconq.yaml, whose first lines create the namespace and the secrets that it needs.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - falconq.yaml
images:
  - name: falconq-cluster
    newName: falconq-cluster # Name your image here, such as registry.example/team/falconq-cluster.
