"""Messages as Python values: what a queue publishes decodes into an equal value, or the publish raises."""
