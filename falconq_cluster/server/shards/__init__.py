"""Shards: the directory of homes, the calls between Raft groups, and the moves of families.

docs/internals/protocol.md has the rules.
"""
