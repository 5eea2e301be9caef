"""The name of the one Raft group that a process holds today (docs/design.md)."""

FIRST_SHARD = "shard-0"
"""A hello or a data directory that names no shard is of this one, so earlier releases read and write the same bytes."""
