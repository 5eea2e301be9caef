"""Compares this tree with an earlier revision under faults that hit all nodes alike, so that no client should move."""
