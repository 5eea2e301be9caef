"""Passes clients' requests to the shard that serves them, and receives those of other shards."""
