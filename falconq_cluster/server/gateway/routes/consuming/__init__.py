"""The routes that deliver and settle messages, manage consumers, and list their leases and keys."""
