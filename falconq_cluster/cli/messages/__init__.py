"""The commands that publish and read messages."""
