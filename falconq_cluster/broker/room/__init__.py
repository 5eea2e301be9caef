"""Applies the rule for room (machine/room.py) to tokens' quotas and low disks, and tracks the writes that wait."""
