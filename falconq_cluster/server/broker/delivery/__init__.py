"""Delivering to consumers: pulls, long polls, leases and event streams."""
