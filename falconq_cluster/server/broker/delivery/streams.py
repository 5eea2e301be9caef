"""Event streams: a consumer's messages, pushed for as long as the client reads (P20).

Rules:
- Before a stream delivers anything, it settles the messages that earlier streams had in flight.
- Delivered messages stay leased while the stream runs: leases are extended long before they expire. If the stream
  breaks, the leases expire, unless the client resumes it in time.
- Temporary errors do not end a stream; messages lost in them are redelivered. A node that is cut off sends its client
  to another one.
- An end has a reason, which tells the client whether to reconnect.
- An auto-acked stream ends periodically, so that its client resumes it. Only that proves which messages the client has
  received, and acknowledges them.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.pulls import PullRequest, StreamTag
from falconq_cluster.server.broker.api.streams import SeenDelivery, StreamEnd, StreamFull, StreamPart, StreamRequest
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.delivery.results import least_level
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.proposals.waiters import ProposalResult, accepted
from falconq_cluster.server.machine.commands.base import NO_DEADLINE, Refused
from falconq_cluster.server.machine.commands.deliver import (
    LeaseSettled,
    OpenStream,
    Settle,
    SettleItem,
    SettleKind,
    StreamKind,
    StreamOpened,
)
from falconq_cluster.server.machine.machine import DEFAULT_LIMITS
from falconq_cluster.server.machine.operations.leases.pull_and_settle import NONCE_BYTES
from falconq_cluster.server.machine.operations.stream import LINEAGE_BYTES
from falconq_cluster.server.machine.room.quota_refusals import IN_FLIGHT

PULL_COUNT = 100
"""The maximum number of messages that one pull leases for a stream."""
EXTENSIONS_PER_LEASE = 3
"""A lease is extended this often during its duration, so that two extensions may fail before it expires."""
RETRY_PAUSE_MS = 500
"""The pause after a pull that failed because there is no leader or the node is overloaded."""
DRAINING, REPLACED, RESUME = "draining", "replaced", "resume"
ENDS = {"lease_lost": REPLACED, "topic_not_found": "deleted", "unauthenticated": "unauthenticated"}
"""The error codes that end a stream, each with the reason that the client gets."""
MAY_HAVE_DELIVERED = frozenset({"unknown_outcome", "internal"})
"""After these errors a pull may have leased messages that the client never got.

The stream must end, because resuming from a later event's id would acknowledge those messages.
"""
RESUME_COUNT = 500
"""An auto-acked stream ends after this many deliveries, which is half of a topic's default `maxInFlight`."""


def _is_ahead(operation: OpenStream, result: ProposalResult) -> bool:
    """Returns whether the client's event id is ahead of the consumer, as happens after a deletion or a restore."""
    is_refused = isinstance(result.result, Refused) and result.result.code == "bad_request"
    return is_refused and bool(operation.acked_number and operation.acked_nonce)


class Stream:
    """One event stream; `open` it, then read its `parts`."""

    def __init__(
        self,
        engine: BrokerEngine,
        waits: AsyncEngine,
        pull: Callable[[PullRequest], Awaitable[Deliveries]],
        request: StreamRequest,
        *,
        is_ending: Callable[[], bool],
    ) -> None:
        self._engine = engine
        self._waits = waits
        self._pull_messages = pull
        self._request = request
        self._is_ending = is_ending
        self._kind = StreamKind.SHARED if request.is_shared else StreamKind.ALONE
        seen = b"" if request.seen is None else request.seen.stream
        lineage = seen if len(seen) == LINEAGE_BYTES and not request.is_shared else b""
        self._nonce = lineage + engine.random_bytes(NONCE_BYTES - len(lineage))
        self._last = SeenDelivery(
            0 if request.seen is None else request.seen.number,
            self._nonce if request.is_shared else self._nonce[:LINEAGE_BYTES],
        )
        """The last delivery, or the one that the stream resumes from."""
        self._lease_ms = request.lease_ms or 0
        """The duration of the leases, or 0 until the consumer's setting is known."""
        self._resume_ms: int | None = None
        """When an auto-acked stream ends, which is one heartbeat interval after its first delivery."""
        self._is_full = False
        self._held: dict[tuple[int, int], None] = {}
        """(partition, offset) of delivered messages that may not be settled yet."""
        self._extend_ms = 0
        """The monotonic time at which the leases of the messages in `_held` are extended next."""

    async def open(self) -> bool:
        """Opens the stream and settles what earlier streams had in flight; returns False if it was replaced for good.

        Raises: FalconQError.
        """
        request, seen = self._request, self._request.seen
        operation = OpenStream(
            not_after_ms=NO_DEADLINE,
            topic=request.topic,
            consumer=request.consumer,
            nonce=self._nonce,
            stream=self._kind,
            acked_number=0 if seen is None else seen.number,
            acked_nonce=b"" if seen is None else seen.stream,
        )
        while True:
            result = await self._waits.propose(operation, request.deadline_ms)
            if _is_ahead(operation, result):
                if not self._engine.views().consumer_exists(request.topic, request.consumer):
                    return False
                # Only a shared stream may restart at 0. An exclusive one would reuse delivery numbers, so an old
                # `Last-Event-ID` could acknowledge new messages.
                if request.is_shared:
                    operation, self._last = replace(operation, acked_number=0), replace(self._last, number=0)
                    continue
            opened = accepted(result, StreamOpened)
            if opened.is_done:
                return not opened.is_replaced

    async def parts(self) -> AsyncGenerator[StreamPart]:
        """Yields deliveries as they come, an empty one as a heartbeat, and a `StreamEnd` last."""
        while True:
            taken = await self._tolerate_errors(self._pull())
            if isinstance(taken, StreamEnd):
                yield replace(taken, last=self._last) if taken.reason == REPLACED else taken
                return
            has_deliveries = taken is not None and bool(taken.slices)
            if taken is not None and has_deliveries:
                yield taken
                del taken  # The messages must not stay in memory while the stream waits.
            elif self._is_ending() or not self._engine.is_running:
                yield StreamEnd(DRAINING)
                return
            full = self._fullness()
            if self._should_resume():
                yield StreamEnd(RESUME)
                return
            if full is not None and (full.is_new or not has_deliveries):
                yield full
            elif not has_deliveries:
                yield Deliveries(topic=self._request.topic, consumer=self._request.consumer, index=0)
            if self._held and self._engine.clock.monotonic_ms() >= self._extend_ms:
                await self._tolerate_errors(self._extend())

    def _fullness(self) -> StreamFull | None:
        """Returns a `StreamFull` if messages wait only because too many leases are unsettled, and otherwise None."""
        request, views = self._request, self._engine.views()
        was_full, self._is_full = self._is_full, False
        try:
            level_min = least_level(views, request.topic, request.level_min)
        except FalconQError:
            return None  # The next pull reports the error.
        found = views.full_by(request.topic, request.consumer, level_min)
        if found is None:
            return None
        self._is_full = True
        return StreamFull(*found, is_new=not was_full)

    def _should_resume(self) -> bool:
        """Returns whether the client of an auto-acked stream should resume it now, and thereby acknowledge."""
        if self._resume_ms is None:
            return False
        is_time = self._engine.clock.monotonic_ms() >= self._resume_ms
        return is_time or self._is_full or len(self._held) >= RESUME_COUNT

    async def _tolerate_errors[T](self, work: Awaitable[T]) -> T | StreamEnd | None:
        """Awaits `work`; returns the end of the stream on a final error, None after a temporary one."""
        try:
            return await work
        except FalconQError as error:
            reason = ENDS.get(error.code.code)
            if reason is not None:
                return StreamEnd(reason)
            if error.code.code == "wrong_shard":
                return StreamEnd(RESUME)  # The topic has moved, and the client's next request follows it.
            if self._engine.raft.unfit is not None:
                return StreamEnd(DRAINING)
            if IN_FLIGHT in error.details and self._resume_ms is not None:
                return StreamEnd(RESUME)  # Resuming acknowledges, which makes room within the quota.
            if not self._is_ending():
                await self._waits.rest(RETRY_PAUSE_MS)
            return StreamEnd(RESUME) if error.code.code in MAY_HAVE_DELIVERED else None

    async def _pull(self) -> Deliveries:
        request, now_ms = self._request, self._engine.clock.monotonic_ms()
        views = self._engine.views()
        lease_ms = request.lease_ms or views.consumers.lease_ms(request.topic, request.consumer) or self._lease_ms
        self._lease_ms = lease_ms
        heartbeat_ms = wait_ms = self._engine.limits.stream_heartbeat_ms
        if self._held:
            wait_ms = max(min(wait_ms, self._extend_ms - now_ms), 0)
        if self._resume_ms is not None:
            wait_ms = max(min(wait_ms, self._resume_ms - now_ms), 0)
        taken = await self._pull_messages(
            PullRequest(
                topic=request.topic,
                consumer=request.consumer,
                count=PULL_COUNT,
                wait_ms=wait_ms,
                lease_ms=request.lease_ms,
                level_min=request.level_min,
                stream=StreamTag(self._nonce, is_shared=request.is_shared),
                token_quota=request.token_quota,
                has_lost_access=request.has_lost_access,
                worker_info=request.worker_info,
                deadline_ms=now_ms + wait_ms + lease_ms,
            )
        )
        if not self._held:
            self._extend_ms = self._engine.clock.monotonic_ms() + lease_ms // EXTENSIONS_PER_LEASE
        if taken.slices:
            self._last = replace(self._last, number=taken.first_number + taken.count - 1)
            if request.is_auto_acked and self._resume_ms is None:
                self._resume_ms = self._engine.clock.monotonic_ms() + heartbeat_ms
        for stored in (each.stored for each in taken.slices):
            self._held |= {(stored.partition, stored.offset + index): None for index in range(stored.count)}
        return replace(taken, stream=self._last.stream)

    async def _extend(self) -> None:
        """Extends the leases in flight and forgets those that are over."""
        request = self._request
        step_ms = self._lease_ms // EXTENSIONS_PER_LEASE
        self._extend_ms = self._engine.clock.monotonic_ms() + step_ms
        held, most = list(self._held), DEFAULT_LIMITS.lease_count_max
        for start in range(0, len(held), most):
            positions = held[start : start + most]
            items = [SettleItem(SettleKind.EXTEND, *position, self._nonce, self._lease_ms) for position in positions]
            operation = Settle(NO_DEADLINE, request.topic, request.consumer, items)
            result = await self._waits.propose(operation, self._extend_ms + step_ms)
            for number, _, _ in accepted(result, LeaseSettled).failed:
                self._held.pop(positions[number], None)
