"""Routes each request to its shard: this node serves it, or relays it to the home.

Rules:
- The relaying node routes by its own copy of the directory, which may be stale. A shard that is not the topic's home
  does nothing, and returns the position (the version) of its own copy. The relaying node waits until its copy has that
  position, and routes again.
- A relayed request is never relayed further, and is refused unless the directory lists the Raft group of the relaying
  node.
- Both nodes check the token. The relaying node applies its quotas on connections and requests. The home shard applies
  the other quotas, and writes the audit log.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.broker.api.wait import Wait
from falconq_cluster.server.gateway.declarations import SHARD, Scope
from falconq_cluster.server.gateway.http.access import Access
from falconq_cluster.server.gateway.http.routing import Request
from falconq_cluster.server.gateway.http.stalls import StallGuard
from falconq_cluster.server.gateway.limits import GatewayLimits
from falconq_cluster.server.gateway.parsing.query import Query
from falconq_cluster.server.gateway.relay.lists import Lists
from falconq_cluster.server.gateway.relay.pulls import ShardedPull
from falconq_cluster.server.gateway.relay.sending import POSITION, Sending
from falconq_cluster.server.machine.commands.directory import FIRST, Shard
from falconq_cluster.server.machine.operations.homes import FAMILY_MOVING, OTHER_SHARD, WRONG_SHARD, misplaced
from falconq_cluster.server.shards.service import Shards
from falconq_cluster.server.shards.transport.calls import Join, Reach
from falconq_cluster.server.shards.transport.hop import Hop, Placement
from falconq_cluster.server.shards.transport.pool import PendingRequest, Pool
from falconq_cluster.server.shards.transport.wire import Relayed

TRIES_MAX = 5
COPY_WAIT_MS = 2000
"""How long a request waits for a copy of the directory to catch up."""
CACHED_MAX = 16_384
LATE_SHARDS = "FalconQ-Late-Shards"


class Relay:
    """Serves or relays the requests of one node."""

    def __init__(
        self,
        shards: Shards,
        access: Access,
        limits: GatewayLimits,
        span_of: Callable[[Request], str],
        stall_guard: StallGuard,
    ) -> None:
        """`span_of` returns the `traceparent` of a request's span on this node, or "" if the request is not traced."""
        self._local = local = shards.local
        self._peers = peers = shards.peers
        self._health = shards.health
        self._placer = shards.placer
        self._access = access
        self._limits = limits
        self._span_of = span_of
        self._sending = Sending(local, peers, limits, stall_guard)
        self._lists = Lists(local, peers, self._sending, shards.work)
        self._routes: dict[str, Pool | bool] = {}
        """Caches the results of `route_of` by topic. It is cleared when the directory changes."""
        self._on_record: set[str] = set()
        """The cluster ids of the shards that may relay requests here."""
        local.on_change = self._directory_changed

    def _directory_changed(self) -> None:
        self._routes.clear()
        self._on_record = {shard.cluster_id for shard in self._local.directory.shards.values()}

    def route_of(self, topic: str, hop: Hop | None) -> Pool | bool:
        """Returns the connection pool of the topic's home shard, or True if this node serves the topic.

        False means that the request must take the general path through `serve`.
        """
        if not self._local.has_shards:
            return True
        if hop is not None and hop.origin not in self._on_record:
            return False
        route = self._routes.get(topic)
        if route is None:
            state = self._local.state
            number = state.directory.shard_of(topic)
            if self._local.why_unavailable() or self._needs_home(topic):
                return False
            if len(self._routes) >= CACHED_MAX:
                self._routes.clear()
            is_own = number == state.shard_number
            route = misplaced(state, topic) is None if is_own else self._peers.pool(state.directory.shards[number])
            self._routes[topic] = route
        return route

    def begin(
        self, pool: Pool, request: Request, data: bytes, done: Callable[[Relayed | FalconQError | None], None]
    ) -> PendingRequest | None:
        """Relays a publish without starting an asyncio task. Returns None if the pool has no idle connection for it."""
        local, client, timeout_ms = self._local, request.connection.address, self._limits.request_timeout_ms
        hop = Hop(client, timeout_ms, local.position, traceparent=self._span_of(request), origin=local.cluster_id)
        return pool.begin(hop, data, done)

    async def catch_up(self, request: Request, hop: Hop) -> None:
        """Waits until this node's directory is as new as the one that the relaying node used. Raises: FalconQError."""
        local = self._local
        if request.operation.scope is not Scope.SHARD:
            until_ms = min(request.deadline_ms, local.clock.monotonic_ms() + COPY_WAIT_MS)
            if not await local.reach(hop.position, until_ms) and not request.topic:
                raise FalconQError("not_ready", f"this member of {local.name} is behind the directory; retry")
            local.check_available()
        elif not request.operation.changes:
            return  # Skip the check for reads of a shard's status or backup, which are needed most in a failure.
        if hop.origin not in self._on_record:
            text = f"{local.name} takes no requests from the cluster {hop.origin}, which its directory does not name"
            raise FalconQError("shard_unavailable", f"{text}; 'falconq shard list' at {local.name} shows the shards")

    async def serve(self, request: Request) -> Response:
        """Returns the response of an authorised request's shard. Raises: FalconQError."""
        local = self._local
        if request.hop is not None:
            return await self._serve_relayed(request, request.hop)
        if request.operation.scope is Scope.NODE and not request.topic:
            return await self._access.handle(request)
        tries_left = TRIES_MAX
        while True:
            try:
                if local.has_shards or SHARD.name in request.query:
                    return await self._route(request)
                response = await self._serve_here(request)
                if local.has_shards and request.operation.scope is Scope.ALL:
                    # This node was behind, and has learned of other shards while the read waited for the leader.
                    raise FalconQError(WRONG_SHARD, "the cluster has got shards during the request; retry")
            except FalconQError as error:
                tries_left -= 1
                if error.code.code != WRONG_SHARD or not tries_left:
                    raise
                position = error.details.get(POSITION, 0)
                assert isinstance(position, int)
                if not await local.reach(position, local.clock.monotonic_ms() + COPY_WAIT_MS):
                    raise
            else:
                return response
            if request.operation.may_wait:
                # A long poll may be past its deadline. It continues in the new home for the rest of its wait.
                request.wait = Wait(local.clock.monotonic_ms() - request.started_ns // 1_000_000)
                request.deadline_ms = local.clock.monotonic_ms() + self._limits.request_timeout_ms

    async def _serve_relayed(self, request: Request, hop: Hop) -> Response:
        try:
            return await self._serve_here(request)
        except FalconQError as error:
            if error.code.code == WRONG_SHARD and self._local.position >= hop.position:
                hop.placement = Placement.ELSEWHERE
            elif error.code.code == FAMILY_MOVING:
                hop.placement = Placement.FENCED
            raise

    async def _route(self, request: Request) -> Response:
        local, scope = self._local, request.operation.scope
        if (shard := self._shard_of(request)) is not None:
            self._span_of(request)
            response = await self._sending.send(shard, request)
            if scope is Scope.DIRECTORY and isinstance(response, Relayed):
                # Wait until this node's directory has the change, so that the client's next request sees it.
                await local.reach(response.position, local.clock.monotonic_ms() + COPY_WAIT_MS)
            return response
        if scope is Scope.ALL and local.has_shards and self._named_shard(request) is None:
            self._span_of(request)
            return await self._access.handle(request, self._lists.merged)
        if scope is Scope.BODY and local.has_shards:
            self._span_of(request)
            pull = ShardedPull(local, self._peers, self._health, self._sending, request)
            return await self._access.handle(request, lambda _: pull.respond(self._limits))
        return await self._serve_here(request)

    def _named_shard(self, request: Request) -> str | None:
        return Query(request.query, request.operation.parameters).name(SHARD)

    def _shard_of(self, request: Request) -> Shard | None:
        """Returns the one other shard that serves the request, or None. Raises: FalconQError."""
        local, operation = self._local, request.operation
        directory = local.directory
        if operation.scope in (Scope.SHARD, Scope.ALL):
            name = self._named_shard(request)
            if name is not None:
                return None if name == local.name else self._peers.named(name)
            if operation.scope is Scope.SHARD:
                if operation.role == Role.ADMIN and len(directory.shards) > 1:
                    raise bad_field(SHARD.name, f"the cluster has several shards; name one, as in ?shard={local.name}")
                return None
        if not local.has_shards:
            return None
        local.check_available()
        if operation.scope in (Scope.ALL, Scope.BODY):
            return None
        shard = directory.shards[directory.shard_of(request.topic) if request.topic else FIRST]
        return None if self._peers.is_own(shard) else shard

    async def _serve_here(self, request: Request) -> Response:
        """Runs the handler. Raises: wrong_shard if this shard turns out not to be the home, and has done nothing."""
        local, topic = self._local, request.topic
        if topic and local.has_shards:
            await self._prepare(request)
        tokens = local.state.tokens if local.has_shards else None
        try:
            response = await self._access.handle(request)
        except FalconQError as error:
            if error.code.code == OTHER_SHARD and topic:
                await self._join(error, request.deadline_ms)
                local.check_home(topic)
                return await self._access.handle(request)
            if error.code.code == FAMILY_MOVING and topic and local.directory.moves_briefly(topic):
                # The family began to move after the request arrived. Wait for the move to end. If the home has changed,
                # `check_home` raises, and the request is routed again.
                until_ms = local.clock.monotonic_ms() + COPY_WAIT_MS
                await local.until_or_cut_off(lambda: not local.directory.moves_briefly(topic), until_ms)
                local.check_home(topic)
            if topic and error.code.status in (HTTPStatus.BAD_REQUEST, HTTPStatus.NOT_FOUND):
                # While the handler waited for the leader, this node may have learned that the topic has another home.
                local.check_home(topic)
            raise
        if topic and not request.operation.changes and response.stream is None:
            local.check_home(topic)  # The family may have moved away while the read waited for the leader.
        elif tokens is not None and tokens is not local.state.tokens and _changes_tokens(request):
            late = await self._late_shards()
            return replace(response, headers={**response.headers, LATE_SHARDS: ",".join(late)}) if late else response
        return response

    async def _prepare(self, request: Request) -> None:
        """Makes sure that this shard is the topic's home. Raises: FalconQError."""
        local, topic = self._local, request.topic
        if request.operation.creates_topic and self._needs_home(topic):
            # Give the family a home first. The state machine would do that too, but if it chose another shard, each
            # message of a batch would get its own refusal.
            await self._placer.place(topic, "", request.deadline_ms)
        if local.directory.moving:
            until_ms = min(request.deadline_ms, local.clock.monotonic_ms() + COPY_WAIT_MS)
            await local.until_or_cut_off(lambda: not local.directory.moves_briefly(topic), until_ms)
        local.check_home(topic)

    def _needs_home(self, topic: str) -> bool:
        """Whether this is shard 0, and a publish would create the topic and have to choose a home for its family."""
        return self._local.auto_create and self._placer.is_due(topic)

    async def _join(self, refusal: FalconQError, deadline_ms: int) -> None:
        """Asks shard 0 to put the two topics that `refusal` names into one shard. Raises: other_shard if it can't."""
        local = self._local
        join = Join(topic=str(refusal.details["topic"]), other=str(refusal.details["other"]), position=local.position)
        try:
            position = await self._peers.call(self._peers.first(), join, int, deadline_ms - local.clock.monotonic_ms())
        except FalconQError as error:
            if error.code.code == OTHER_SHARD:
                text = f"{refusal.message}, or bring their families together with 'falconq shard move'"
                raise FalconQError(OTHER_SHARD, text, details=refusal.details) from error
            text = f"the topics must first be brought into one shard, which failed: {error}"
            raise FalconQError("shard_unavailable", text) from error
        if not await local.reach(position, deadline_ms):
            raise FalconQError("not_ready", f"this member of {local.name} is behind the directory; retry")

    async def _late_shards(self) -> list[str]:
        """Waits until the other shards have the current directory, and returns those that don't in time."""
        reach = Reach(position=self._local.position)

        async def is_late(shard: Shard) -> bool:
            with suppress(FalconQError):
                await self._peers.call(shard, reach, type(None), COPY_WAIT_MS)
                return False
            return True

        shards = self._peers.serving()
        return [
            shard.name for shard, late in zip(shards, await asyncio.gather(*map(is_late, shards)), strict=True) if late
        ]


def _changes_tokens(request: Request) -> bool:
    """Whether the request's own response reports late shards. Tokens can also change while another request waits."""
    return any(LATE_SHARDS in reply.headers for reply in request.operation.replies)
