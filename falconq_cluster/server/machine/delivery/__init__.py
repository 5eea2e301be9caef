"""Which message a consumer receives next, and what is in flight."""
