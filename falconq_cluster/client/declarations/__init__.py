"""Reads a topic file, and has a node apply it."""
