topics:
  shop.orders: &queue
    workQueue: true
    retention: 1GiB
    fairness: key
    consumer: {}
  shop.items: *queue
  shop.invoices: *queue
