"""Clients that put load on the cluster, and record every request and response."""
