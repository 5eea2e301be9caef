"""Lets another protocol, such as SQS, use the gateway's connections, limits and telemetry at its own address.

In such a protocol the path does not determine the route, so an `Endpoint` has one route for all paths. Each request is
wrapped in an `Exchange`, which sets the real route once it has read the request.
"""

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from typing import Protocol

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.gateway.http.routing import Request, Route, Router, WrappedRequest


class Exchange(WrappedRequest):
    """One request in another protocol, such as SQS."""

    __slots__ = ("signer",)
    is_signed = True

    def __init__(self, inner: Request) -> None:
        super().__init__(inner)
        self.signer = b""
        """The digest of the token that signed the request.

        It is sent along when the request is relayed to another shard, because relaying may invalidate the signature.
        """

    @abstractmethod
    def asked_wait_ms(self) -> int | None:
        """Returns how long a long poll may wait, or None if the topic's settings decide that."""


class Endpoint(Protocol):
    """The server side of another protocol."""

    route: Route
    response_headers: Sequence[str]
    """The response headers that this protocol's clients read. CORS exposes them to pages of allowed origins."""

    def exchange(self, request: Request) -> Exchange: ...


def with_port_advice(error: FalconQError, headers: Mapping[str, str], query: str) -> FalconQError:
    """Adds the advice to use `sqs_address` to a routing error, if an AWS client has called the native API's port."""
    is_signed = headers.get("Authorization", "").startswith("AWS4-") or "X-Amz-Algorithm=" in query
    if not (is_signed or "X-Amz-Target" in headers or "Action=" in query):
        return error
    advice = "this is the port of the native API; send SQS requests to the node's sqs_address, which must be set"
    return FalconQError(error.code.code, f"{advice} ({error.message})", details=error.details)


class EndpointRouter(Router):
    """Gives every path to the endpoint, except those of the health probes, which load balancers need."""

    def __init__(self, route: Route, native: Router) -> None:
        super().__init__([])
        self._route = route
        self._probes = {each.pattern: each for each in native.routes if each.pattern in ("/livez", "/readyz")}

    def route_of(self, raw_path: str) -> Route:
        return self._probes.get(raw_path, self._route)
