"""Clients that check lease and deduplication times against the true clock, because log time may be what is wrong.

A lease begins after it was requested, and is granted before the response arrives. So the time from the request for one
lease to the response with the next is an upper bound, and a violation is never a false alarm. The same holds for two
publishes of one key that are both stored.
"""

from dataclasses import dataclass
from functools import partial
from random import Random

from falconq_cluster.server.machine.commands.append import Append, AppendDeduped, Appended, DedupeId
from falconq_cluster.server.machine.commands.deliver import Leased, LeasePull, Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, SetTopic, TopicSet
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.stored_settings import TopicSettings
from tests.sim.clients.publishers import Clients, Request
from tests.sim.clients.workload import Workload, ignore
from tests.sim.world.cluster import SimCluster
from tests.sim.world.time import US_PER_MS, US_PER_S, Violation

TOPIC, CONSUMER = "timed", "keepers"
WINDOWS_MS, LEASES_MS = (4000, 10_000), (3000, 5000, 10_000)
KEPT_SHARE = 0.94
"""At least this share of a promised time must pass. Log time may be slewed toward a wall clock by 5 %."""
WORKERS, PUBLISHERS = 3, 2
PACE_MS = 300
NONCE_BYTES = 16


@dataclass(frozen=True, slots=True)
class _Promise:
    """A lease or deduplication window, with its log index and the earliest time at which it can have begun."""

    index: int
    sent_us: int
    lasts_ms: int

    def is_broken_by(self, index: int, answered_us: int) -> bool:
        """Whether a later entry, whose response arrived at this time, came before the promised time was over."""
        return self.index < index and answered_us < self.sent_us + int(self.lasts_ms * US_PER_MS * KEPT_SHARE)


class TimedClients(Workload):
    """The publishers and workers of one topic."""

    families = (TOPIC,)

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._window_ms = 0
        self._leases: dict[tuple[int, int], list[_Promise]] = {}
        """The leases that no worker has tried to settle, by partition and offset."""
        self._stored: dict[str, list[_Promise]] = {}
        """The publishes that were stored, by idempotency key."""

    def start(self) -> None:
        self._window_ms = self._random.choice(WINDOWS_MS)
        self._soon(self._make, 10)

    def _make(self) -> None:
        def then(request: Request) -> None:
            if not isinstance(request.result, TopicSet):
                self._soon(self._make, 100)
                return
            for _ in range(PUBLISHERS):
                self._soon(self._publish, PACE_MS)
            for _ in range(WORKERS):
                self._soon(self._work, PACE_MS)

        given = TopicSettings(dedupe_window_ms=self._window_ms)
        self._submit(SetTopic(0, TOPIC, ANY_VERSION, is_change=False, given=given), then)

    # Publishers.

    def _publish(self) -> None:
        """Publishes a message with a key, and retries it until shortly after the window has ended."""
        marker = self._clients.next_marker("m")
        append = Append(0, TOPIC, 0, 0, 1, pack_record(b'"' + marker + b'"'), False)
        operation = AppendDeduped.of(append, DedupeId(marker.decode(), 0))
        self._try(marker, operation, self._world.now_us + int(1.2 * self._window_ms * US_PER_MS))

    def _try(self, marker: bytes, operation: AppendDeduped, until_us: int) -> None:
        sent_us = self._world.now_us

        def then(request: Request) -> None:
            if isinstance(request.result, Appended):
                self._stored_again(operation.dedupe_id.name, _Promise(request.index, sent_us, self._window_ms))
            if self._world.now_us < until_us:
                self._soon(partial(self._try, marker, operation, until_us), 3 * PACE_MS)
            else:
                self._soon(self._publish, PACE_MS)

        self._submit(operation, then, marker)

    def _stored_again(self, key: str, promise: _Promise) -> None:
        known = self._stored.setdefault(key, [])
        for first, second in ((one, promise) for one in known):
            if first.is_broken_by(second.index, self._world.now_us):
                raise Violation(
                    f"{key} was stored by entry {first.index} and again by {second.index}, at most "
                    f"{(self._world.now_us - first.sent_us) / US_PER_S:.3f} s later: its window is {first.lasts_ms} ms"
                )
        known.append(promise)

    # Workers.

    def _work(self) -> None:
        marker = self._clients.next_marker("l")
        lease_ms = self._random.choice(LEASES_MS)
        operation = LeasePull(
            not_after_ms=0,
            topic=TOPIC,
            consumer=CONSUMER,
            count_max=self._random.choice((1, 3, 10)),
            bytes_max=1_000_000,
            lease_ms=lease_ms,
            level_min=0,
            nonce=marker.ljust(NONCE_BYTES, b"."),
            in_flight_max=0,
        )
        sent_us = self._world.now_us

        def then(request: Request) -> None:
            if isinstance(request.result, Leased) and request.result.ranges:
                self._leased(request.result, _Promise(request.index, sent_us, lease_ms))
            self._soon(self._work, PACE_MS)

        self._submit(operation, then, marker)

    def _leased(self, leased: Leased, promise: _Promise) -> None:
        places = [
            (found.messages.partition, found.messages.offset + number)
            for found in leased.ranges
            for number in range(found.messages.count)
        ]
        for place in places:
            known = self._leases.setdefault(place, [])
            for first in known:
                if first.is_broken_by(promise.index, self._world.now_us):
                    raise Violation(
                        f"{TOPIC} {place} was leased by entry {first.index} for {first.lasts_ms} ms and again by "
                        f"{promise.index}, at most {(self._world.now_us - first.sent_us) / US_PER_S:.3f} s later"
                    )
            known.append(promise)
        # Most leases are left to expire, so that the next delivery shows when they did.
        if self._random.random() < 0.5:
            after_ms = self._random.choice((0.3, 0.9, 1.3)) * promise.lasts_ms
            self._world.at(int(after_ms * US_PER_MS), partial(self._settle, leased.nonce, places))

    def _settle(self, nonce: bytes, places: list[tuple[int, int]]) -> None:
        if self._is_over:
            return
        for place in places:
            self._leases.pop(place, None)
        items = [SettleItem(SettleKind.ACK, *place, nonce) for place in places]
        self._submit(Settle(0, TOPIC, CONSUMER, items), ignore)
