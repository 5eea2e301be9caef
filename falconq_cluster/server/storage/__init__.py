"""Ordered keys and values, and files: the only folder that touches LevelDB and the file system."""
