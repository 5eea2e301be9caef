# Writes an overlay's namespace into the names of the certificate of components/tls. Name it under transformers: in an
# overlay. A component can't do this, because components run before the overlay sets its namespace.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - replacements.yaml
