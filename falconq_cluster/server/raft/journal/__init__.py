"""The Raft log, term and vote on disk."""
