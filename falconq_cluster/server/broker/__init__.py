"""The broker: publishing, delivery to consumers, and forwarding to the leader."""
