# Opens the port on which shards reach each other. It prepares a running cluster for overlays/shards, which includes it.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - networkpolicy.yaml
patches:
  - target:
      kind: StatefulSet
      name: falconq
    patch: |-
      - op: add
        path: /spec/template/metadata/labels/falconq.io~1node
        value: "true"
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value:
          name: FALCONQ_SHARD_ADDRESS
          value: 0.0.0.0:7001
      - op: add
        path: /spec/template/spec/containers/0/ports/-
        value:
          name: shard
          containerPort: 7001
