"""Quotas of a token on what its topics hold together: remembered idempotency keys and messages in flight.

Rules:
- The node that gets a request decides before it proposes. It counts its own state, plus the requests that it has
  admitted and that are not applied yet.
- A remembered key needs no further room, so a retry gets its first result even when the quota is used up.
- A message that is in flight needs no further room, so it is redelivered even when the quota is used up.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Sequence
from functools import partial

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.token_quota import KeyName, Release, TokenLimits, TokenQuota
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.quotas.rate_limits import refusal
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.deliver import Settle
from falconq_cluster.server.machine.delivery.retries import due_retry_count
from falconq_cluster.server.machine.room.quota_refusals import IN_FLIGHT, REMEMBERED_KEYS
from falconq_cluster.server.machine.room.rule import NEW_WORK, Claim, count_that_fits, leases_that_fit
from falconq_cluster.server.machine.views.quota_usage import QuotaUsage

SUM_MS = 1000
"""The counts of all the token's topics are renewed at this interval. In between, only those in use are recounted."""
USE_DEADLINE_MS = 5000
LOOKUPS_PER_ITERATION = 100
"""Keys that are looked up in the store in one loop iteration."""


def token_quota_within(limits: TokenLimits, engine: BrokerEngine, waits: AsyncEngine) -> TokenQuota:
    """Returns a new `TokenQuota` that enforces these limits at this node."""
    token_quota = TokenQuota(limits)
    if limits.keys_max:
        token_quota.keys = _KeyQuota(limits.whose, limits.keys_max, limits.publish_patterns, engine, waits)
    if limits.in_flight_max:
        token_quota.in_flight = _InFlightQuota(
            limits.whose, limits.in_flight_max, limits.consume_patterns, engine, waits
        )
    return token_quota


class _SummedQuota(ABC):
    """A limit on the sum of one count over a token's topics."""

    def __init__(
        self, whose: str, most: int, patterns: Sequence[str], engine: BrokerEngine, waits: AsyncEngine
    ) -> None:
        self._whose = whose
        self._most = most
        self._patterns = patterns
        self._engine = engine
        self._waits = waits
        self._counts: dict[str, int] = {}
        """The count of each topic. A topic that holds nothing is absent."""
        self._total = 0
        self._summed_ms: int | None = None

    @abstractmethod
    def _count(self, views: QuotaUsage, topic: str) -> int:
        """What the topic holds."""

    def _recount(self, *topics: str) -> QuotaUsage:
        """Recounts these topics, or all the token's topics every `SUM_MS`. Returns the view that it read."""
        views = self._engine.views().holdings(self._engine.raft.elapsed_ms())
        now_ms = self._engine.clock.monotonic_ms()
        if self._summed_ms is None or now_ms - self._summed_ms >= SUM_MS:
            self._counts, self._total, self._summed_ms = {}, 0, now_ms
            topics = tuple(views.matching(self._patterns))
        for topic in topics:
            count = self._count(views, topic)
            self._total += count - self._counts.pop(topic, 0)
            if count:
                self._counts[topic] = count
        return views


class _KeyQuota(_SummedQuota):
    """Implements `KeyQuota`."""

    def __init__(
        self, whose: str, most: int, patterns: Sequence[str], engine: BrokerEngine, waits: AsyncEngine
    ) -> None:
        super().__init__(whose, most, patterns, engine, waits)
        self._reserved: Counter[tuple[str, KeyName]] = Counter()
        """(topic, key) -> publishes in progress that may add it."""
        self._expiry_ms = 0
        """The elapsed time at which the next idempotency keys are forgotten. A time in the past means unknown."""

    def try_reserve(self, topic: str, names: Collection[KeyName], claim: Claim) -> Release | None:
        wanted = [(topic, name) for name in names]
        new_count = sum(each not in self._reserved for each in wanted)
        if new_count:
            self._recount(topic)
            if new_count > count_that_fits(self._most, self._total + len(self._reserved), claim):
                return None
        self._reserved.update(wanted)
        return partial(self._release, topic, wanted)

    def _release(self, topic: str, reserved: list[tuple[str, KeyName]]) -> None:
        for each in reserved:
            _subtract(self._reserved, each, 1)
        self._recount(topic)

    def reserve_new(
        self, topic: str, names: Collection[KeyName], claim: Claim, done: Callable[[Release | FalconQError], None]
    ) -> None:
        def decide(new: Collection[KeyName]) -> None:
            done(self.try_reserve(topic, new, claim) or self._refusal(len(new)))

        def try_locally(new: Collection[KeyName]) -> None:
            if (release := self.try_reserve(topic, new, claim)) is not None:
                done(release)
            else:
                # Catch up with the leader and look again. This may be a retry, whose keys a first try through another
                # node has just stored, and those need no room.
                self._engine.freshness.try_briefly(lambda _: self._find_new(topic, list(new), set(), decide))

        self._engine.clock.call_later(0, partial(self._find_new, topic, list(names), set(), try_locally))

    def _find_new(
        self, topic: str, left: list[KeyName], new: set[KeyName], done: Callable[[Collection[KeyName]], None]
    ) -> None:
        """Moves the keys that the topic does not remember from `left` to `new`, a few in each loop iteration."""
        views = self._recount()
        for _ in range(min(len(left), LOOKUPS_PER_ITERATION)):
            name, is_producer = left.pop()
            if not views.remembers(topic, name, is_producer=is_producer):
                new.add((name, is_producer))
        if left:
            self._engine.clock.call_later(0, partial(self._find_new, topic, left, new, done))
        else:
            done(new)

    def _count(self, views: QuotaUsage, topic: str) -> int:
        count = 0
        for generation in views.generations(topic):
            count += generation.weight
            if not views.elapsed_ms < self._expiry_ms <= generation.until_ms:
                self._expiry_ms = generation.until_ms
        return count

    def _refusal(self, count: int) -> FalconQError:
        wait_ms = max(0, self._expiry_ms - self._recount().elapsed_ms)
        # Name a time to retry only if the stored keys alone leave no room. Keys that publishes in progress have
        # reserved may turn out to be duplicates, which frees their room at once.
        retry_ms = wait_ms if count <= self._most < self._total + count else None
        advice = (
            f"its topics remember {self._total + len(self._reserved)} keys, and {count} more don't fit; "
            "use producers with sequences or a shorter dedupeWindowMs"
        )
        return refusal(self._whose, REMEMBERED_KEYS, self._most, advice, retry_ms=retry_ms)


class _InFlightQuota(_SummedQuota):
    """Implements `InFlightQuota`."""

    def __init__(
        self, whose: str, most: int, patterns: Sequence[str], engine: BrokerEngine, waits: AsyncEngine
    ) -> None:
        super().__init__(whose, most, patterns, engine, waits)
        self._reserved: Counter[tuple[str, str]] = Counter()
        """(topic, consumer) -> messages that its outstanding pulls may lease."""
        self._reserved_count = 0

    @property
    def _room(self) -> int:
        """The number of messages that still fit. It is negative when the quota is exceeded."""
        return self._most - self._total - self._reserved_count

    async def refresh(self, count: int) -> None:
        self._recount()
        if self._room < min(count, self._most):
            await self._waits.refresh_briefly()

    def reserve(self, topic: str, consumer: str, *, count: int, level_min: int) -> int:
        views = self._recount(topic)
        ready_count = views.ready_count(topic, consumer, level_min)
        new_count = sum(self._engine.views().pending(topic, consumer)[level_min:])
        found = self._engine.views().state.topics.get(topic)
        if found is not None and consumer in found.consumers:
            # A retry that waits in the store is not in flight, so it needs room like a new message.
            new_count += due_retry_count(found.consumers[consumer], level_min, views.elapsed_ms)
        # Reserve room only for messages that exist, so that the token's other pulls can use the rest.
        count = min(count, max(1, ready_count + new_count))
        if self._room < count:
            self._recount(*self._counts)  # Messages of its other topics may be settled by now.
            # Redeliveries may exceed the quota. But a pull can't ask for redeliveries only, so it may get new messages
            # instead. Limit that excess, or a worker that never acknowledges could use up the cluster's limit on
            # messages in flight.
            excess_max = views.held_per_consumer_max(self._engine.limits.capacity)
            room, again_count = self._room_for(topic, consumer, views), ready_count - self._reserved[topic, consumer]
            if new_count:
                again_count = min(again_count, self._room + excess_max)
            count = min(count, max(room, again_count))
        if count < 1:
            self._show_use(topic, consumer, views.elapsed_ms)
            advice = f"{self._most - self._room} messages of its topics are in flight; settle some"
            raise refusal(self._whose, IN_FLIGHT, self._most, advice)
        self._reserved[topic, consumer] += count
        self._reserved_count += count
        return count

    def _room_for(self, topic: str, consumer: str, views: QuotaUsage) -> int:
        """Returns how many more leases the consumer may take.

        Jobs whose forwards wait for room keep their leases, and may use up the token's quota. So a consumer whose work
        can free that room may go beyond the quota, into its reserve.
        """
        is_awaited = self._engine.room_waits.is_relieved_by(topic)
        claim = Claim(self._engine.limits.reserve_percent) if is_awaited else NEW_WORK
        own_count = views.leased_count(topic, consumer) + self._reserved[topic, consumer]
        return leases_that_fit(self._most, self._most - self._room, claim, own_count)

    def _show_use(self, topic: str, consumer: str, elapsed_ms: int) -> None:
        """Proposes an empty settlement if the consumer might otherwise expire as idle.

        A refused pull never reaches the log, so it does not count as a use of the consumer.
        """
        engine = self._engine
        if engine.views().consumers.is_to_be_used(topic, consumer, elapsed_ms):
            deadline_ms = engine.clock.monotonic_ms() + USE_DEADLINE_MS
            engine.submit(Settle(NO_DEADLINE, topic, consumer, []), deadline_ms=deadline_ms, done=lambda _: None)

    def release(self, topic: str, consumer: str, count: int) -> None:
        _subtract(self._reserved, (topic, consumer), count)
        self._reserved_count -= count
        self._recount(topic)

    def _count(self, views: QuotaUsage, topic: str) -> int:
        return views.in_flight_count(topic)


def _subtract[T: Hashable](counts: Counter[T], name: T, count: int) -> None:
    if left := counts.pop(name) - count:
        counts[name] = left
