# This is the production overlay, without tokens. On a new cluster, one step comes before "kubectl apply -k k8s/":
#
#   python3 k8s/deploy --prepare k8s/
#
# It creates the namespace and random secrets. They are not here, because "kubectl delete -k" would delete the namespace
# with all its volumes. The machines must also have the image. "make deploy IMAGE=..." does it all for a pushed image,
# as docs/operate/kubernetes.md describes.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - overlays/prod
