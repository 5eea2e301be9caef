# The queues of an application, for `falconq apply -f` or as further values of the Helm chart.
# A new queue gets the nodes' topic_defaults, so this file has only what is special about each.
topics:
  apps:
    # A worker with a mistyped consumer name is refused. It would otherwise run every job a second time.
    autoCreateConsumers: false
    consumer:
      rate: 20/s
