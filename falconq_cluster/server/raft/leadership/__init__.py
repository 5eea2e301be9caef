"""The leader's duties: stamping entries, heartbeats and read index rounds."""
