"""The settings of a node: their sources, defaults and validation."""
