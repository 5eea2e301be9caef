# For another shard, copy this directory, change the name in both places, and list it in ../kustomization.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../../shard
nameSuffix: -shard-2
labels:
  - pairs:
      falconq.io/shard: shard-2
    includeSelectors: true
