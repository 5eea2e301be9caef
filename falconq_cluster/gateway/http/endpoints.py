"""Lets another protocol use the gateway's connections, limits and telemetry, at an address of its own.

The route of such a request does not follow from its path, so an endpoint has one route for all paths. The exchange
replaces that route once it has read the request.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Protocol

from multidict import MultiMapping

from falconq_cluster.auth.caller import ANYONE, Caller
from falconq_cluster.errors import FalconQError
from falconq_cluster.gateway.http.routing import NO_VARIABLES, Request, Response, Route, Router

PATH = "path"
"""This variable of an endpoint's route holds the whole path, as it was sent."""


class Exchange(ABC):
    """One request to an endpoint. It implements `Request`."""

    __slots__ = ("_call", "caller", "deadline_ms", "method", "operation", "query", "route", "signer", "topic")

    def __init__(self, call: Request) -> None:
        self._call = call
        self.method, self.query, self.deadline_ms = call.method, call.query, call.deadline_ms
        self.route, self.operation = call.route, call.operation
        self.caller: Caller = ANYONE
        self.topic = ""
        self.signer = b""
        """The digest of the caller's token. A relay passes it on, since it may change what a signature covers."""

    @abstractmethod
    async def identify(self, address: str, signer: bytes | None) -> None:
        """Sets the caller, route, operation and topic, and checks the caller's role. Raises: FalconQError.

        `signer` is None unless another node has relayed the request.
        """

    @abstractmethod
    def failure(self, error: FalconQError, headers: Mapping[str, str]) -> Response:
        """Renders an error. `headers` are those that the native response would have."""

    @abstractmethod
    def pause_ms(self, error: FalconQError) -> int:
        """How long to hold back the response to this error, for a client that would ask again at once."""

    @property
    def variables(self) -> Mapping[str, str]:
        return {"topic": self.topic} if self.topic else NO_VARIABLES

    @property
    def raw_path(self) -> str:
        return self._call.raw_path

    @property
    def raw_headers(self) -> list[tuple[bytes, bytes]]:
        return self._call.raw_headers

    def variable(self, name: str) -> str:
        return self._call.variable(name)

    def header(self, name: str) -> str | None:
        return self._call.header(name)

    def headers(self, name: str) -> Sequence[str]:
        return self._call.headers(name)

    def prefixed_headers(self) -> Sequence[tuple[str, str]]:
        return self._call.prefixed_headers()

    async def body(self) -> bytes:
        return await self._call.body()


class Endpoint(Protocol):
    """The server side of another protocol."""

    route: Route
    response_headers: Sequence[str]
    """The headers that its clients read, and that pages of admitted origins may therefore read too."""

    def exchange(self, call: Request, headers: MultiMapping[str]) -> Exchange: ...


def with_port_advice(error: FalconQError, headers: Mapping[str, str], query: str) -> FalconQError:
    """Adds the right address to the routing error of a request that an AWS client has sent to the native port."""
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

    def find(self, method: str, raw_path: str) -> tuple[Route, Mapping[str, str]]:
        route, _ = super().find(method, raw_path)
        return route, {PATH: raw_path} if route is self._route else NO_VARIABLES
