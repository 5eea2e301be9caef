# The queues of an application, for `falconq apply -f` or as further values of the Helm chart.
# The schedules of this file form a set, so one that you remove is deleted.
scheduleSet: production
topics:
  apps:
    # A new queue gets these three from the nodes' topic_defaults too, but one that exists already does not.
    workQueue: true
    retention: 256MiB
    keepOutcomeMs: 1d
    consumer:
      rate: 20/s
