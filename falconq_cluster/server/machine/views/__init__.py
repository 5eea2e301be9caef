"""Reads of the state and of stored messages. Nothing here changes what is stored."""
