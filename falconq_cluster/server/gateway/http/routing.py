"""The route table, and the request that handlers get.

Rules:
- A route's path pattern is its name in documents and metrics. Each of its methods has an `HttpOperation`.
- Path segments are decoded once, after the split, so an encoded slash never changes the route.
- A known path with another method gets 405 with `Allow`. An unknown path gets 404.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import takewhile
from typing import ClassVar
from urllib.parse import unquote

from multidict import MultiMapping, istr

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.auth.caller import ANYONE
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.gateway.declarations import VARIABLES, HttpOperation, Name
from falconq_cluster.server.gateway.http.connections import ClientConnection
from falconq_cluster.server.gateway.parsing.conditions import IF_MATCH, check_untagged
from falconq_cluster.server.gateway.parsing.fields import read_name
from falconq_cluster.server.gateway.parsing.query import Query

NO_VARIABLES: Mapping[str, str] = {}
_OF_OPERATORS = Role.MANAGE, Role.ADMIN
_CHANGES = ("PUT", "PATCH", "DELETE")
_NAMES = frozenset(name for name, variable in VARIABLES.items() if isinstance(variable, Name))
_header_key = cache(istr)
"""Caches header names as `istr`, so that lookups need not lower their case. Only declared names are cached."""


class Request(ABC):
    """One request and its context, in the same form for every listener. Subclasses supply its raw parts and body."""

    __slots__ = (
        "all_headers",
        "caller",
        "connection",
        "deadline_ms",
        "hop",
        "is_authorized",
        "method",
        "operation",
        "parameters",
        "query",
        "role",
        "route",
        "span",
        "started_ns",
        "topic",
        "variables",
        "wait",
    )
    is_signed: ClassVar[bool] = False
    """Whether the request uses a protocol with signatures, such as SQS.

    If so, `identify` finds its operation, topic and caller. Otherwise they follow from its path and bearer token.
    """
    has_whole_body: ClassVar[bool] = False
    """Whether requests of this class are created only after their whole body has arrived."""
    parameters: Query
    """The parsed query, which `handle` sets."""

    def __init__(  # The arguments are positional, because keyword arguments are slower.
        self,
        connection: ClientConnection,
        method: str,
        route: Route,
        variables: Mapping[str, str],
        query: str,
        headers: MultiMapping[str],
        started_ns: int,
        timeout_ms: int,
    ) -> None:
        self.connection, self.method, self.route = connection, method, route
        self.operation = operation = route.operations[method]
        self.role = operation.role
        """The role that the caller needs for the topic."""
        self.variables = variables
        self.topic = variables.get("topic", "")
        """The decoded topic from the path, or "" if the path has none. It is not validated before `handle`."""
        self.query = (operation.head_query or query) if method == "HEAD" else query
        """The raw query string."""
        self.all_headers = headers
        """All headers of the request. Handlers use `header` instead, which allows only the declared ones."""
        self.hop = hop = connection.hop
        """What the relaying node has sent along with the request, or None if the request was not relayed."""
        self.wait = connection.wait
        self.started_ns = started_ns
        self.deadline_ms = started_ns // 1_000_000 + (timeout_ms if hop is None else min(timeout_ms, hop.remaining_ms))
        """The deadline by `Clock.monotonic_ms`. A long poll may add its wait."""
        self.caller = ANYONE
        self.is_authorized = False
        self.span: str | None = None
        """The `traceparent` of this request's span, which is chosen early if the request is relayed to another shard.

        It is "" if the request is not traced, and None while that is undecided.
        """

    @property
    @abstractmethod
    def raw_path(self) -> str: ...

    @property
    @abstractmethod
    def raw_headers(self) -> list[tuple[bytes, bytes]]:
        """All headers as they arrived, for the relay."""

    @abstractmethod
    async def body(self) -> bytes:
        """Returns the whole body, and limits it while it arrives. Raises: body_too_large, request_timeout."""

    def handle(self, handler: Handler | None = None) -> Awaitable[Response]:
        """Validates the path, the query and conditional headers. Then starts the route's handler, or the given one."""
        if not self.is_signed:
            for name, value in self.variables.items():
                if name in _NAMES:
                    read_name(value, name)
            self.parameters = Query(self.query, self.operation.parameters)
            is_change = self.method in _CHANGES or (self.method == "POST" and self.role in _OF_OPERATORS)
            if is_change and IF_MATCH.name not in self.operation.readable_headers:
                check_untagged(self.method, self.all_headers)
        return (handler or self.route.handler)(self)

    @property
    def polls_stream(self) -> bool:
        """Whether it is a long poll of a topic's stream, which waits even without the parameter `waitMs`."""
        return self.operation.is_stream and "long-poll" in self.query

    def variable(self, name: str) -> str:
        """Returns the path's value for `{name}`, or "" if the route has none."""
        return self.variables.get(name, "")

    def header(self, name: str) -> str | None:
        """Returns the first value of a declared header, or None if it is absent."""
        assert name in self.operation.readable_headers, f"{self.route.pattern} does not declare {name}"
        return self.all_headers.get(_header_key(name))

    def headers(self, name: str) -> Sequence[str]:
        """Returns all values of a declared header."""
        assert name in self.operation.readable_headers, f"{self.route.pattern} does not declare {name}"
        return self.all_headers.getall(_header_key(name), ())

    def prefixed_headers(self, prefix: str) -> Sequence[tuple[str, str]]:
        """Returns the name as it was sent, and the value, of each header with a declared prefix."""
        assert prefix in self.operation.header_prefixes, f"{self.route.pattern} does not declare {prefix}"
        # A name may be an `istr`, which can't be encoded as JSON.
        return [(str(name), value) for name, value in self.all_headers.items() if name.lower().startswith(prefix)]

    # Requests of another protocol, such as SQS, override the methods below.

    @property
    def kind(self) -> str:
        """The queue in which the request waits for the work budget."""
        return self.operation.id

    async def identify(self) -> None:  # noqa: B027
        """Sets the caller, route, operation, role and topic of a signed request. Raises: FalconQError."""

    def failure(self, _error: FalconQError, native: Response) -> Response:
        """Returns the error's response in this request's protocol. `native` is the native API's response."""
        return native

    def pause_ms(self, _error: FalconQError) -> int:
        """Returns how long to delay the response to this error, to slow down a client that would retry at once."""
        return 0

    def message_id(self, native_id: str, _headers: bytes | None = None) -> str:
        """Returns the id by which the client knows a message."""
        return native_id


class WrappedRequest(Request):
    """A request that takes its path, headers and body from another one. Subclasses change how it is interpreted."""

    __slots__ = ("_inner",)

    def __init__(self, inner: Request) -> None:
        super().__init__(
            inner.connection,
            inner.method,
            inner.route,
            NO_VARIABLES,
            inner.query,
            inner.all_headers,
            inner.started_ns,
            0,
        )
        self._inner, self.deadline_ms = inner, inner.deadline_ms

    @property
    def raw_path(self) -> str:
        return self._inner.raw_path

    @property
    def raw_headers(self) -> list[tuple[bytes, bytes]]:
        return self._inner.raw_headers

    async def body(self) -> bytes:
        return await self._inner.body()


Handler = Callable[[Request], Awaitable[Response]]


@dataclass(frozen=True, slots=True)
class Route:
    """A path and its methods; each segment is either literal, `messages:batch`, or one variable, `{topic}`."""

    methods: tuple[str, ...]
    pattern: str
    handler: Handler
    describes: HttpOperation | Mapping[str, HttpOperation]
    """The operation of each method, or one operation for all methods. HEAD uses that of GET."""
    body_bytes_max: int = 0
    """The limit on the size of this route's bodies. 0 means the node's general limit."""
    advice: Mapping[str, str] = field(default_factory=dict)
    """For a method that the route lacks, what its 405 tells the client to do instead."""
    operations: dict[str, HttpOperation] = field(init=False, compare=False)
    """The operation of each of its methods."""

    def __post_init__(self) -> None:
        if not isinstance(self.describes, HttpOperation):
            missing = ", ".join(sorted({*self.methods} - {"HEAD"} - self.describes.keys()))
            assert not missing, (
                f"{self.pattern} says nothing of {missing}: add an HttpOperation of gateway/declarations.py"
            )
        object.__setattr__(self, "operations", {method: self.operation(method) for method in self.methods})

    def operation(self, method: str) -> HttpOperation:
        """The operation of the method."""
        if isinstance(self.describes, HttpOperation):
            return self.describes
        return self.describes["GET" if method == "HEAD" else method]


@dataclass(slots=True)
class _Node:
    """A node of the routing tree: the segments that may follow one segment."""

    route: Route | None = None
    fixed: dict[str, _Node] = field(default_factory=dict)
    variable: _Node | None = None


class Router:
    """Finds routes by their segments; a fixed segment wins over a variable."""

    def __init__(self, routes: list[Route]) -> None:
        self.routes = tuple(routes)
        self._fixed = {route.pattern: route for route in routes if "{" not in route.pattern}
        self._root = _Node()
        for route in routes:
            place = self._root
            for segment in route.pattern.split("/"):
                if segment.startswith("{"):
                    place.variable = place.variable or _Node()
                    place = place.variable
                else:
                    place = place.fixed.setdefault(segment, _Node())
            place.route = route

    def route_of(self, raw_path: str) -> Route:
        """The route of a path, for any method. Raises: route_not_found."""
        route = self._fixed.get(raw_path) or _walk(self._root, raw_path.split("/"), 0)
        if route is None:
            near = ", ".join(_nearest(raw_path[:200], {known.pattern for known in self.routes}))
            message = f"there is no route {raw_path[:200]}; nearest are {near}, and GET /v1/docs shows all"
            raise FalconQError("route_not_found", message)
        return route

    def find(self, method: str, raw_path: str) -> tuple[Route, Mapping[str, str]]:
        """The route and its variables. Raises: route_not_found, method_not_allowed."""
        route = self.route_of(raw_path)
        if method not in route.methods:
            allowed = ", ".join(route.methods)
            advice = f": {route.advice[method]}" if method in route.advice else ""
            raise FalconQError(
                "method_not_allowed",
                f"{route.pattern} answers {allowed}, not {method[:20]}{advice}",
                details={"allow": allowed},
            )
        if "{" not in route.pattern:
            return route, NO_VARIABLES
        return route, {
            name[1:-1]: _decode(value) if "%" in value else value
            for name, value in zip(route.pattern.split("/"), raw_path.split("/"), strict=True)
            if name.startswith("{")
        }


def _walk(place: _Node, segments: Sequence[str], position: int) -> Route | None:
    """Returns the route of the segments from `position` on. It recurses no deeper than the longest pattern."""
    if position == len(segments):
        return place.route
    following = place.fixed.get(segments[position])
    route = None if following is None else _walk(following, segments, position + 1)
    if route is None and place.variable is not None:
        route = _walk(place.variable, segments, position + 1)
    return route


def _nearest(path: str, patterns: Collection[str]) -> list[str]:
    """Returns the three patterns that begin and end most like the path.

    Anybody may request any path at any rate, so this must be cheap. A full comparison would take a millisecond.
    """

    def unlikeness(pattern: str) -> tuple[int, int, str]:
        alike = _shared(path, pattern) + _shared(reversed(path), reversed(pattern))
        return -alike, len(pattern), pattern

    return sorted(patterns, key=unlikeness)[:3]


def _shared(one: Iterable[str], other: Iterable[str]) -> int:
    """Returns the length of the common prefix."""
    return sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1], zip(one, other, strict=False)))


def _decode(segment: str) -> str:
    try:
        return unquote(segment, errors="strict")
    except UnicodeDecodeError as error:
        raise FalconQError("bad_request", f"the path segment '{segment[:80]}' is not UTF-8 when decoded") from error
