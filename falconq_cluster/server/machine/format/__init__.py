"""The stored format: keys, rows and packed messages."""
