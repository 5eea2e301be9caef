"""Gives the tests a real node."""

pytest_plugins = ["falconq_cluster.testing"]
