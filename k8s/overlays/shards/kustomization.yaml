# Three shards of three members each. Members of different shards may share a machine.
# On a running cluster, roll out components/shard-port first: the clients' Service selects the label that it adds.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: falconq
resources:
  - ../prod
  - shard-1
  - shard-2
components:
  - ../../components/shard-port
patches:
  # Every node serves clients, so the other shards stay reachable while shard 0 is down.
  - target:
      kind: Service
      name: falconq
    patch: |-
      - op: replace
        path: /spec/selector
        value:
          falconq.io/node: "true"
