topics:
  shop.orders: &queue
    workQueue: true
    retention: 1GiB
    fairness: key
    dedupeWindowMs: 1d
    consumers:
      billing: {}
  shop.items: *queue
  shop.invoices: *queue
