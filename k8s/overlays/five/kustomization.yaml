# Five members. Over three that run, kubectl apply is refused: use k8s/scripts/scale.sh.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../prod
components:
  - ../../components/five
