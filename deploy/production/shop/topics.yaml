# The queues of the tutorial's shop. A flow must end within keepOutcomeMs, even behind one customer's backlog.
# The schedules of this file form a set, so one that you remove is deleted.
scheduleSet: production
topics:
  shop.orders:
    <<: &queue {workQueue: true, retention: 256MiB, keepOutcomeMs: 1d}
    fairness: key
    consumer: {}
  shop.items:
    <<: *queue
    consumer: {ratePerKey: 5/s}
  shop.invoices:
    <<: *queue
    fairness: key
    consumer: {}
