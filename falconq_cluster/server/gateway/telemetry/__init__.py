"""Metrics, the slow log and traces of HTTP requests."""
