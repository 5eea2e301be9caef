"""From the bytes of a request to a checked broker request."""
