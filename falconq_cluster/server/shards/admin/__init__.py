"""An operator's changes to shards: adding, removing, and putting restored ones into service."""
