# Values of the Helm chart, which creates the secrets and certificates. docs/operate/production.md explains them.
image:
  repository: registry.example/team/falconq-cluster

tls: {enabled: true}
# Without a storage class, the volumes get the cluster's default one. A new EKS cluster has none.
volume: {storageClass: ""}
backup: {enabled: true, storageClass: ""}
# This needs the Prometheus Operator. Add the labels by which your Prometheus selects its rules and monitors.
monitoring: {enabled: true}

settings:
  # Every new topic gets these settings, even if a publish or a forward creates it.
  topic_defaults:
    workQueue: true
    retention: 256MiB
    levels: [low, normal, high]
    defaultPriority: normal
    keepOutcomeMs: 1d
