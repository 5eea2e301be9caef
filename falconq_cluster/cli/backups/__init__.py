"""The commands that make and check backups."""
