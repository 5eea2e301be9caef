"""Sends a client's request, or a variant of it, to one shard."""

from __future__ import annotations

from typing import Any, Protocol, cast

from falconq_cluster.auth.roles import Role
from falconq_cluster.broker.shards.hop import Hop, Placement
from falconq_cluster.broker.shards.local import LocalShard
from falconq_cluster.errors import FalconQError
from falconq_cluster.gateway.http.endpoints import Exchange
from falconq_cluster.gateway.http.routing import Request, Response
from falconq_cluster.gateway.limits import GatewayLimits
from falconq_cluster.gateway.shards.peers import Peers
from falconq_cluster.gateway.shards.wire import Relayed
from falconq_cluster.machine.commands.directory import Shard
from falconq_cluster.machine.operations.homes import WRONG_SHARD

POSITION = "position"
"""The detail of a `wrong_shard` error that says how far the directory must be read before another try."""
_OF_ONE_HOP = frozenset(
    (b"connection", b"content-length", b"expect", b"keep-alive", b"te", b"trailer", b"transfer-encoding", b"upgrade")
)


class Relayable(Request, Protocol):
    """A request whose deadline is renewed when it is routed again."""

    deadline_ms: int


class _Variant:
    """A request with another query and body."""

    def __init__(self, call: Relayable, query: str, body: bytes) -> None:
        self._call, self.query, self._body = call, query, body

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)

    async def body(self) -> bytes:
        return self._body


def variant(call: Relayable, *, query: str = "", body: bytes = b"") -> Relayable:
    return cast(Relayable, _Variant(call, query, body))


class Sending:
    """Sends the requests of callers who were admitted."""

    def __init__(self, local: LocalShard, peers: Peers, limits: GatewayLimits) -> None:
        self._local = local
        self._peers = peers
        self._long_poll_ms_max = limits.long_poll_ms_max

    async def send(self, shard: Shard, call: Relayable, client: str, waited_ms: int = 0) -> Response:
        """Returns the shard's response. Raises: wrong_shard if it is not the home, and other FalconQErrors."""
        if self._peers.is_own(shard):
            return await call.route.handler(call)
        operation, body = call.operation, await call.body()
        hop = Hop(client, call.deadline_ms - self._local.clock.monotonic_ms(), self._local.position, waited_ms)
        may_wait = operation.role == Role.CONSUME and operation.changes and operation.has_large_answers
        if isinstance(call, Exchange):
            hop.signer = call.signer
        else:
            may_wait = may_wait and _may_name_wait(call.query, body)
        response = await self._peers.pool(shard).relay(
            hop, _encoded(call, body), changes=operation.changes, wait_ms=self._long_poll_ms_max if may_wait else 0
        )
        if response.placement == Placement.ELSEWHERE:
            text = f"the request no longer belongs to {shard.name}; nothing was done, so retry"
            raise FalconQError(WRONG_SHARD, text, details={POSITION: response.position})
        return response


def _may_name_wait(query: str, body: bytes) -> bool:
    """Whether the request may have `waitMs`, also with escapes. Without it, a hung shard is given up on sooner."""
    return "waitMs" in query or "%" in query or b"waitMs" in body or b"\\" in body


def _encoded(call: Relayable, body: bytes) -> bytes:
    """Returns the request as HTTP/1.1. HEAD becomes GET, and the asked node leaves out the response's body."""
    method = "GET" if call.method == "HEAD" else call.method
    target = f"{call.raw_path}?{call.query}" if call.query else call.raw_path
    headers = [(name, value) for name, value in call.raw_headers if name.lower() not in _OF_ONE_HOP]
    if not any(name.lower() == b"host" for name, _ in headers):
        headers.append((b"Host", b"localhost"))
    lines = b"".join(b"%b: %b\r\n" % header for header in headers)
    start = f"{method} {target} HTTP/1.1\r\n".encode(errors="surrogateescape")
    return b"%b%bContent-Length: %d\r\n\r\n%b" % (start, lines, len(body), body)


def moved_position_of(response: Response, local: LocalShard) -> int:
    """Returns the position at which the response's shard last saw a shard change or a family move."""
    return response.moved_position if isinstance(response, Relayed) else local.directory.moved_position
