"""The fixtures for a cluster of three nodes."""

from tests.cluster.conftest import cluster, http, make_cluster

__all__ = ("cluster", "http", "make_cluster")
