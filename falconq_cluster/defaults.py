"""The defaults and bounds that a node's settings share with the state machine, so that neither imports the other."""

RESERVE_PERCENT = 50
"""Accepted work may exceed a limit by this share of it."""
RESERVE_PERCENT_MAX = 1000
RETENTION_DEFAULT_MS = 14 * 86_400_000
"""A new topic keeps its messages for two weeks unless its creator or the node says otherwise. Published."""
