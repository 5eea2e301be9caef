"""Plans for the directory of shards, and descriptions of what a shard holds. Nothing here does I/O."""
