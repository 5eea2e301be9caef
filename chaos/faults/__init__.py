"""Injects faults into a local cluster."""
