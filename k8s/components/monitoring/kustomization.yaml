# For a cluster that runs the Prometheus Operator: scrapes each node, and alerts. Name it under components: in an overlay,
# before access, service-accounts and tls: they change only what is there already.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - networkpolicy.yaml
  - prometheusrule.yaml
  - servicemonitor.yaml
