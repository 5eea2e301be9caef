"""Gives the tests a real node with the shop's topics."""

from pathlib import Path

import pytest

pytest_plugins = ["falconq_cluster.testing"]


@pytest.fixture
def falconq_declaration() -> Path:
    return Path(__file__).parent / "topics.yaml"
