# Five members, in each shard. Name it under components: in an overlay of yours.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: members.yaml
    target:
      kind: StatefulSet
      name: falconq
  - path: shard-peers.yaml
    target:
      kind: StatefulSet
      name: falconq
      labelSelector: falconq.io/shard
