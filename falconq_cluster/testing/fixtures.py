"""The pytest fixtures. All are plain functions, so they work with any plugin for asynchronous tests."""

import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import cast

import pytest

from falconq_cluster.client import AsyncClient, Client
from falconq_cluster.client.declarations.declaring import DeclarationSource
from falconq_cluster.common import environment
from falconq_cluster.common.installation import double_installation
from falconq_cluster.testing.node import NodeAddresses, NoNode, empty, running_node

DECLARATION, ROLES = "falconq_declaration", "falconq_roles"


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", f"{ROLES}(*roles): FALCONQ_TOKEN has only these roles during the test.")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """A line warns without failing the sessions that turn warnings into errors."""
    if warning := double_installation():
        terminalreporter.write_line(warning, yellow=True)


@pytest.fixture(scope="session")
def falconq_node() -> Iterator[NodeAddresses]:
    """The addresses of one real node, which runs from its first use until the session ends."""
    yield from _node({})


@pytest.fixture(scope="session")
def falconq_secure_node() -> Iterator[tuple[NodeAddresses, str]]:
    """A second node and its admin token. As in production, it wants tokens, and creates no topic by itself."""
    token = secrets.token_hex(16)
    for addresses in _node({"FALCONQ_ADMIN_TOKEN": token, "FALCONQ_AUTO_CREATE": "false"}):
        yield addresses, token


@pytest.fixture
def falconq_url(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> str:
    """The URL of the node, which has no topics when the test begins. `FALCONQ_URL` names it during the test.

    If there is a fixture `falconq_declaration`, what it returns is given to `Client.apply` first. In a test with the
    mark `falconq_roles`, the node is `falconq_secure_node`, and `FALCONQ_TOKEN` is a token with those roles.
    """
    addresses, admin_token = _node_of(request)
    empty(addresses.url, admin_token)
    monkeypatch.setenv(environment.URL, addresses.url)
    for name in (environment.TOKEN, environment.TOKEN_FILE, environment.CA_FILE):
        monkeypatch.delenv(name, raising=False)
    with Client(addresses.url, token=admin_token) as client:
        if (declaration := _declaration(request)) is not None:
            client.apply(declaration)
        if (mark := request.node.get_closest_marker(ROLES)) is not None and mark.args:
            monkeypatch.setenv(environment.TOKEN, _new_token(client, mark.args))
    return addresses.url


@pytest.fixture
def falconq_sqs_url(falconq_node: NodeAddresses, falconq_url: str) -> str:  # noqa: ARG001 (it empties the node)
    """The URL of the node's SQS endpoint, which has no queues when the test begins and accepts any credentials."""
    return falconq_node.sqs_url


@pytest.fixture
def falconq_client(falconq_url: str, request: pytest.FixtureRequest) -> Iterator[Client]:
    """A `Client` of the empty node, which may do everything."""
    with Client(falconq_url, token=_node_of(request)[1]) as client:
        yield client


@pytest.fixture
def falconq_async_client(falconq_url: str, request: pytest.FixtureRequest) -> AsyncClient:
    """An `AsyncClient` of the empty node. Its connections close with the event loop that uses them."""
    return AsyncClient(falconq_url, token=_node_of(request)[1])


@pytest.fixture
def falconq_client_with(falconq_url: str, falconq_client: Client) -> Iterator[Callable[..., Client]]:
    """A function that takes roles, such as `"consume:orders"`, and returns a `Client` whose token has only those.

    A test with this fixture runs on `falconq_secure_node`.
    """
    with ExitStack() as stack:
        yield lambda *roles: stack.enter_context(Client(falconq_url, token=_new_token(falconq_client, roles)))


def _node(settings: Mapping[str, str]) -> Iterator[NodeAddresses]:
    with ExitStack() as stack:
        try:
            addresses = stack.enter_context(running_node(settings))
        except NoNode as error:
            raise pytest.fail.Exception(f"FalconQ Cluster has no node for this test: {error}", pytrace=False) from None
        yield addresses


def _node_of(request: pytest.FixtureRequest) -> tuple[NodeAddresses, str | None]:
    """Returns the test's node, and its admin token if it has one."""
    if request.node.get_closest_marker(ROLES) is None and "falconq_client_with" not in request.fixturenames:
        return request.getfixturevalue("falconq_node"), None
    return cast(tuple[NodeAddresses, str], request.getfixturevalue("falconq_secure_node"))


def _new_token(admin: Client, roles: Sequence[str]) -> str:
    return admin.create_token(f"test-{secrets.token_hex(6)}", roles).token


def _declaration(request: pytest.FixtureRequest) -> DeclarationSource | None:
    try:
        return cast(DeclarationSource | None, request.getfixturevalue(DECLARATION))
    except pytest.FixtureLookupError as error:
        if error.argname != DECLARATION:
            raise
        return None
