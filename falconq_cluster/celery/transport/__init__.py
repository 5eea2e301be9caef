"""The kombu transport for `broker_url = "falconq://…"`."""
