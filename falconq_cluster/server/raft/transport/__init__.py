"""Authenticated TCP connections between members."""
