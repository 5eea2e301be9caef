# The judge as a job, and a labeller that lets experiments select the leader; see docs/internals/chaos.md. Use them only on
# a test cluster. Both find the members themselves, and use the admin token and the CA if those secrets exist.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: falconq
resources:
  - job.yaml
  - labeller.yaml
  - networkpolicy.yaml
images:
  - name: falconq-judge
    newName: falconq-judge # Name your image here, such as registry.example/team/falconq-judge.
