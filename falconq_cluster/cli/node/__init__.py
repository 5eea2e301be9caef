"""The commands that run a node on this machine, or work on its files."""
