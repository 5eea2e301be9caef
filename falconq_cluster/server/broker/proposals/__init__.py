"""Proposals: operations become commands in the log, each applied exactly once."""
