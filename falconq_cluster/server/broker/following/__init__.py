"""Reads all partitions of a topic without a consumer, and waits at its end."""
