"""Requests and results between gateway and broker, as data."""
