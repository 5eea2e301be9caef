"""Upkeep: commands that the leader proposes on its own, for retention, expiry and delayed messages."""
