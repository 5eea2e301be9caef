"""The routes that manage consumers, list their leases and dead letters, and stream events."""
