"""What the machine holds in memory, rebuilt from the store at every start."""
