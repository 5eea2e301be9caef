# The production overlay, what tells Chaos Mesh which pod leads, and load with a judge. Only where experiments (chaos/mesh)
# may run.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../prod
  - ../../../chaos/mesh/labeller
  - judge.yaml
  - networkpolicy.yaml
images:
  - name: falconq-judge
    newTag: 0.3.0.dev0
patches:
  - path: labeller.yaml
