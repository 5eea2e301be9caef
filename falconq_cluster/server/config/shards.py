"""The name of the only Raft group in a process."""

FIRST_SHARD = "shard-0"
"""A handshake or data directory without a shard name belongs to this shard, so the name is never stored or sent."""
