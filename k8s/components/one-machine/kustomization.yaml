# Members may share a machine, for a cluster on a laptop. What they promise then ends with that machine.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      kind: StatefulSet
      name: falconq
    patch: |-
      - op: remove
        path: /spec/template/spec/affinity
      # The members of all shards must fit on two cores, beside the control plane.
      - op: add
        path: /spec/template/spec/containers/0/resources/requests/cpu
        value: 50m
