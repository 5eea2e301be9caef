"""Kombu's tests for all transports, with connections to FalconQ Cluster.

It runs in kombu's source tree, and takes every class of `t/integration/common.py` unchanged.
"""

import os
from importlib import import_module

import pytest
from kombu import Connection

import falconq_cluster.celery  # noqa: F401 (registers falconq://)

NOBODY = "falconq://127.0.0.1:1//"
common = import_module("t.integration.common")

for name, found in vars(common).items():
    if isinstance(found, type) and found.__module__ == common.__name__:
        globals()[f"test_{name}"] = type(f"test_{name}", (found,), {})


@pytest.fixture
def connection() -> Connection:
    return Connection(os.environ["TEST_BROKER"])


@pytest.fixture
def invalid_connection() -> Connection:
    return Connection(NOBODY, connect_timeout=0.2)


@pytest.fixture
def failover_connection() -> Connection:
    return Connection(f"{NOBODY};{os.environ['TEST_BROKER']}")
