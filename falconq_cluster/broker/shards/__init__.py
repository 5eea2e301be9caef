"""What a shard decides about the directory, free of I/O, and the access to its own Raft group."""
