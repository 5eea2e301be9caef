# The tokens of the shop's programs.
tokens:
  declared:
    # It finds an order's job, shows its progress, and cancels it.
    web: {roles: ["track:shop.*", "publish:shop.orders"]}
    # It runs the jobs of the flow, and forwards its steps.
    builder: {roles: ["consume:shop.*", "publish:shop.items", "publish:shop.invoices"]}
    relay: {roles: ["publish:shop.orders"]}
    deploy: {roles: ["manage:shop.*", "consume:shop.*"]}
    autoscaler: {roles: [metrics]}
    metrics: {roles: [metrics]}
