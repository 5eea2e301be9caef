"""Renders the broker's results as responses."""
