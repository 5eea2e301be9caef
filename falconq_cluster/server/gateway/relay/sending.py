"""Sends a client's request, or a variant of it, to one shard."""

from functools import partial

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.gateway.http.endpoints import Exchange
from falconq_cluster.server.gateway.http.routing import Request, WrappedRequest
from falconq_cluster.server.gateway.http.stalls import StallGuard
from falconq_cluster.server.gateway.limits import GatewayLimits
from falconq_cluster.server.gateway.parsing.bodies import utf8_body
from falconq_cluster.server.gateway.parsing.query import Query
from falconq_cluster.server.machine.commands.directory import Shard
from falconq_cluster.server.machine.operations.homes import WRONG_SHARD
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.transport.hop import Hop, Placement
from falconq_cluster.server.shards.transport.peers import Peers
from falconq_cluster.server.shards.transport.wire import Relayed

POSITION = "position"
"""The field of a `wrong_shard` error that says which version of the directory this node needs before it retries."""
_OF_ONE_HOP = frozenset(
    (b"connection", b"content-length", b"expect", b"keep-alive", b"te", b"trailer", b"transfer-encoding", b"upgrade")
)


class Variant(WrappedRequest):
    """A copy of an authorised request in which the query and the body are replaced."""

    __slots__ = ("_body",)

    def __init__(self, inner: Request, *, query: str = "", body: bytes = b"") -> None:
        super().__init__(inner)
        self.caller, self.wait, self.span = inner.caller, inner.wait, inner.span
        self.query, self._body = query, body

    async def body(self) -> bytes:
        return self._body


class _Wait(msgspec.Struct, rename="camel"):
    wait_ms: int = 0


class Sending:
    """Sends a request that is already authorised to a given shard, or handles it here if that is this node's shard."""

    def __init__(self, local: LocalShard, peers: Peers, limits: GatewayLimits, stall_guard: StallGuard) -> None:
        self._local = local
        self._peers = peers
        self._stall_guard = stall_guard
        self._long_poll_ms_max = limits.long_poll_ms_max

    async def send(self, shard: Shard, request: Request) -> Response:
        """Returns the shard's response. Raises: wrong_shard if it is not the home, and other FalconQErrors."""
        if self._peers.is_own(shard):
            return await request.handle()
        operation, body = request.operation, await request.body()
        hop = Hop(
            request.connection.address,
            request.deadline_ms - self._local.clock.monotonic_ms(),
            self._local.position,
            0 if request.wait is None else request.wait.waited_ms,
            request.signer if isinstance(request, Exchange) else None,
            traceparent=request.span or "",
            origin=self._local.state.cluster.cluster_id,
            wants_unfit=isinstance(request, Exchange),
        )
        wait_ms = _asked_wait_ms(request, body) if operation.may_wait else 0
        response = await self._peers.pool(shard).relay(
            hop,
            _encoded(request, body),
            changes=operation.changes,
            wait_ms=self._long_poll_ms_max if wait_ms is None else max(min(wait_ms, self._long_poll_ms_max), 0),
            is_stream=operation.is_stream,
            check=partial(self._stall_guard.check, request.connection),
        )
        if response.placement == Placement.ELSEWHERE:
            text = f"the request no longer belongs to {shard.name}; nothing was done, so retry"
            raise FalconQError(WRONG_SHARD, text, details={POSITION: response.position})
        return response


def _asked_wait_ms(request: Request, body: bytes) -> int | None:
    """Returns the wait that a long poll asks for, or None if only the home knows it."""
    if isinstance(request, Exchange):
        return request.asked_wait_ms()
    if request.polls_stream:
        return None
    try:
        for parameter in request.operation.parameters:
            if parameter.name == "waitMs":
                asked = Query(request.query, request.operation.parameters).text(parameter)
                if asked is None and request.operation.publishes:
                    return None  # A publish that waits for its job does so for as long as the home allows.
                return int(asked or 0)
        return msgspec.json.decode(utf8_body(body), type=_Wait).wait_ms if body else 0
    except FalconQError, ValueError, RecursionError:
        return 0  # The request is invalid, so its home shard will refuse it without waiting.


def _encoded(request: Request, body: bytes) -> bytes:
    """Returns the request as HTTP/1.1. HEAD becomes GET, and the relaying node omits the response's body."""
    method = "GET" if request.method == "HEAD" else request.method
    target = f"{request.raw_path}?{request.query}" if request.query else request.raw_path
    headers = [(name, value) for name, value in request.raw_headers if name.lower() not in _OF_ONE_HOP]
    if not any(name.lower() == b"host" for name, _ in headers):
        headers.append((b"Host", b"localhost"))
    lines = b"".join(b"%b: %b\r\n" % header for header in headers)
    start = f"{method} {target} HTTP/1.1\r\n".encode(errors="surrogateescape")
    return b"%b%bContent-Length: %d\r\n\r\n%b" % (start, lines, len(body), body)


def moved_position_of(response: Response, local: LocalShard) -> int:
    """Returns the directory's version at the last shard change or family move that the responding node knows of."""
    return response.moved_position if isinstance(response, Relayed) else local.directory.moved_position
