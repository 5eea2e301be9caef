"""How a call reaches the cluster: node selection, retries, and the blocking and asynchronous transports."""
