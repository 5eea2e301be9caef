"""Measures how long a node that is up but useless holds up the publishers and workers that were using it."""
