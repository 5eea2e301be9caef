"""Experiments that break a cluster on purpose, and a judge that checks its guarantees."""

ROLE = "falconq.io/role"
"""The label by which an experiment selects a `leader` or a `follower`."""
NAME_LABEL = "app.kubernetes.io/name"
