"""The pytest fixtures. All are plain functions, so they work with any plugin for asynchronous tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import cast

import pytest

from falconq_cluster import environment
from falconq_cluster.client import AsyncClient, Client
from falconq_cluster.client.declaring import DeclarationSource
from falconq_cluster.installation import double_installation
from falconq_cluster.testing.node import NodeAddresses, NoNode, empty, running_node

DECLARATION = "falconq_declaration"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """A line warns without failing the sessions that turn warnings into errors."""
    if warning := double_installation():
        terminalreporter.write_line(warning, yellow=True)


@pytest.fixture(scope="session")
def falconq_node() -> Iterator[NodeAddresses]:
    """The addresses of one real node, which runs from its first use until the session ends."""
    with ExitStack() as stack:
        try:
            addresses = stack.enter_context(running_node())
        except NoNode as error:
            raise pytest.fail.Exception(f"FalconQ Cluster has no node for this test: {error}", pytrace=False) from None
        yield addresses


@pytest.fixture
def falconq_url(falconq_node: NodeAddresses, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> str:
    """The URL of the node, which has no topics when the test begins. `FALCONQ_URL` names it during the test.

    If there is a fixture `falconq_declaration`, what it returns is given to `Client.apply` first.
    """
    empty(falconq_node.url)
    if (declaration := _declaration(request)) is not None:
        with Client(falconq_node.url) as client:
            client.apply(declaration)
    monkeypatch.setenv(environment.URL, falconq_node.url)
    for name in (environment.TOKEN, environment.TOKEN_FILE, environment.CA_FILE):
        monkeypatch.delenv(name, raising=False)
    return falconq_node.url


@pytest.fixture
def falconq_sqs_url(falconq_node: NodeAddresses, falconq_url: str) -> str:  # noqa: ARG001 (it empties the node)
    """The URL of the node's SQS endpoint, which has no queues when the test begins and accepts any credentials."""
    return falconq_node.sqs_url


@pytest.fixture
def falconq_client(falconq_url: str) -> Iterator[Client]:
    """A `Client` of the empty node."""
    with Client(falconq_url) as client:
        yield client


@pytest.fixture
def falconq_async_client(falconq_url: str) -> AsyncClient:
    """An `AsyncClient` of the empty node. Its connections close with the event loop that uses them."""
    return AsyncClient(falconq_url)


def _declaration(request: pytest.FixtureRequest) -> DeclarationSource | None:
    try:
        return cast(DeclarationSource | None, request.getfixturevalue(DECLARATION))
    except pytest.FixtureLookupError as error:
        if error.argname != DECLARATION:
            raise
        return None
