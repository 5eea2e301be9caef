"""Tells the outage of a cluster behind a proxy from a wrong address.

While no node is up, Traefik responds with 404, and other proxies show a maintenance page or redirect to one. A mistyped
path gets the same responses. They count as an outage if the addresses are known to be right: a node has responded at
them before, or this process already works for the cluster.

The call still fails at once. But its error is retryable, so workers and task brokers wait as they do after a 503.
`clients/typescript/src/errors.ts` has the same statuses.
"""

from dataclasses import replace

from falconq_cluster.client.connections.nodes import Nodes
from falconq_cluster.client.errors import ProblemError, ProxyError
from falconq_cluster.client.reserve import reserve_headers

NO_ROUTE = frozenset({*range(200, 400), 404, 405, 410, 421})
"""A proxy's other refusals are about the request's content or its credentials, so waiting would not help."""


def is_no_route(error: ProblemError) -> bool:
    """Whether a proxy has responded that it has no route for the request."""
    return isinstance(error, ProxyError) and error.details.get("status") in NO_ROUTE


class KnownAddresses:
    """The addresses that are known to lead to a cluster."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._has_all = False

    def add(self, nodes: Nodes) -> None:
        self._names.add(nodes.names)

    def add_all(self) -> None:
        """Trusts every address, as a process does that replaces a working one."""
        self._has_all = True

    def mark_outage(self, nodes: Nodes, error: ProblemError) -> bool:
        """Makes the error retryable if it stands for an outage, and returns whether it does."""
        # The first request of a process in Celery's pool is made for a task that its parent has pulled.
        is_for_job = bool(reserve_headers.get())
        is_known = self._has_all or is_for_job or nodes.names in self._names
        if not (is_known and is_no_route(error)):
            return False
        error.code = replace(error.code, is_retryable=True)
        return True


KNOWN_ADDRESSES = KnownAddresses()
"""All clients of a process share this, because Celery makes a new one whenever it reconnects."""
