# TLS for clients and between nodes, with certificates that cert-manager makes and renews; pods read new ones without a
# restart. Name it under components: in an overlay, after monitoring and backup.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - certificates.yaml
components:
  - ../tls-secret
