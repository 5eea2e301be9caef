"""The defaults and bounds that a node's settings share with the state machine, so that neither imports the other."""

RESERVE_PERCENT = 50
"""Accepted work may exceed a limit by this share of it."""
RESERVE_PERCENT_MAX = 1000
