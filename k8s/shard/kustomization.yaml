# The template of a further shard: its own StatefulSet, disruption budget, peers' Service and network policy. It shares the
# settings, secrets and clients' Service of shard 0. See overlays/shards/shard-1 for its use.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../overlays/prod
patches:
  - target:
      kind: ConfigMap|ServiceAccount|Service
      name: falconq
    patch: |-
      $patch: delete
      apiVersion: v1
      kind: Shared
      metadata:
        name: falconq
  # Shard 0 selects its pods by the name "falconq", and a StatefulSet's selector can't change. So other shards use another.
  - target:
      kind: StatefulSet
    path: statefulset.yaml
  - target:
      kind: PodDisruptionBudget
    patch: |-
      - {op: replace, path: /spec/selector/matchLabels/app.kubernetes.io~1name, value: falconq-shard}
  - target:
      kind: Service
    patch: |-
      - {op: replace, path: /spec/selector/app.kubernetes.io~1name, value: falconq-shard}
  # Clients are selected by an expression, because kustomize adds the shard's label to every matchLabels.
  - target:
      kind: NetworkPolicy
    patch: |-
      - {op: replace, path: /spec/podSelector/matchLabels/app.kubernetes.io~1name, value: falconq-shard}
      - {op: replace, path: /spec/ingress/0/from/0/podSelector/matchLabels/app.kubernetes.io~1name, value: falconq-shard}
      - {op: replace, path: /spec/egress/0/to/0/podSelector/matchLabels/app.kubernetes.io~1name, value: falconq-shard}
      - op: replace
        path: /spec/ingress/1/from/1/podSelector
        value:
          matchExpressions:
            - {key: falconq.io/client, operator: In, values: ["true"]}
