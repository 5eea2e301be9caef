"""Moves of families between shards, as the source and the target apply them."""
