# It is apart from falconq.yaml, because deleting a namespace deletes all its volumes.
apiVersion: v1
kind: Namespace
metadata:
  name: falconq
  labels:
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/enforce-version: v1.32
