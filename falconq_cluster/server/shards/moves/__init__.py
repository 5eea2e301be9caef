"""Moves of families between shards. The source, the target and the coordinating shard 0 each have a module."""
