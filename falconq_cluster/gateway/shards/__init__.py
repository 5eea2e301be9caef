"""Traffic between shards: the relay, the copying of the directory, and the changes that operators request."""
