"""Experiments that break a cluster on purpose, and a judge that checks its guarantees."""
