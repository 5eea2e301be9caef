topics:
  shop.orders: &queue
    workQueue: true
    retention: 1GiB
    fairness: key
    consumers:
      billing: {}
  shop.items: *queue
  shop.invoices: *queue
