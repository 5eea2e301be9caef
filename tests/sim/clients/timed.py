"""Clients who hold the cluster to the time that it promised, by a right clock.

What lives here: workers who keep what they lease, publishers who repeat a key, and what they find wrong.
Rules: a lease begins after it was asked for and is granted again before that is answered, so two grants of one message
are compared by the earliest begin of the first and the latest moment of the second: what is called wrong is wrong. The
same holds for two publishes of one key that are both stored. Log time is not asked: that may be what is wrong. A lease
that somebody has settled, or tried to, binds nobody. They draw from a random of their own.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from random import Random

from falconq_cluster.machine.commands.append import Append, AppendDeduped, Appended, DedupeId
from falconq_cluster.machine.commands.deliver import Leased, LeasePull, Settle, SettleItem, SettleKind
from falconq_cluster.machine.commands.topics import ANY_VERSION, SetTopic, TopicSet
from falconq_cluster.machine.format.records import pack_record
from falconq_cluster.machine.stored_settings import TopicSettings
from tests.sim.clients.crowd import Answered, Asks, Crowd, ignore
from tests.sim.world.cluster import SimCluster
from tests.sim.world.time import US_PER_MS, US_PER_S, Violation

TOPIC, CONSUMER = "timed", "keepers"
WINDOWS_MS, LEASES_MS = (4000, 10_000), (3000, 5000, 10_000)
KEPT_SHARE = 0.94
"""So much of a promised time must have passed for sure: log time may be drawn to a wall clock by 5 %."""
WORKERS, PUBLISHERS = 3, 2
PACE_MS = 300
NONCE_BYTES = 16


@dataclass(frozen=True, slots=True)
class _Promise:
    """What was granted or stored by an entry, and when at the earliest."""

    index: int
    asked_us: int
    lasts_ms: int

    def is_broken_by(self, index: int, answered_us: int) -> bool:
        """Whether an entry that was answered then came before the promised time was over."""
        return self.index < index and answered_us < self.asked_us + int(self.lasts_ms * US_PER_MS * KEPT_SHARE)


class Timed(Crowd):
    """All of them, of one run."""

    def __init__(self, cluster: SimCluster, clients: Asks, random: Random) -> None:
        super().__init__(cluster, clients, random)
        self._window_ms = 0
        self._leases: dict[tuple[int, int], list[_Promise]] = {}
        """(partition, offset) -> leases that nobody tried to settle."""
        self._stored: dict[str, list[_Promise]] = {}
        """key -> publishes with it that were stored."""
        self.lease_count = 0
        self.repeat_count = 0

    def start(self) -> None:
        self._window_ms = self._random.choice(WINDOWS_MS)
        self._soon(self._make, 10)

    def _make(self) -> None:
        def then(asked: Answered) -> None:
            if not isinstance(asked.result, TopicSet):
                self._soon(self._make, 100)
                return
            for _ in range(PUBLISHERS):
                self._soon(self._publish, PACE_MS)
            for _ in range(WORKERS):
                self._soon(self._work, PACE_MS)

        given = TopicSettings(dedupe_window_ms=self._window_ms)
        self._ask(SetTopic(0, TOPIC, ANY_VERSION, is_change=False, given=given), then)

    # Publishers.

    def _publish(self) -> None:
        """A message of a key, and the same again until a little after the window."""
        token = self._clients.next_token("m")
        append = Append(0, TOPIC, 0, 0, 1, pack_record(b'"' + token + b'"'), False)
        operation = AppendDeduped.of(append, DedupeId(token.decode(), 0))
        self._try(token, operation, self._world.now_us + int(1.2 * self._window_ms * US_PER_MS))

    def _try(self, token: bytes, operation: AppendDeduped, until_us: int) -> None:
        asked_us = self._world.now_us

        def then(asked: Answered) -> None:
            if isinstance(asked.result, Appended):
                self._stored_again(operation.dedupe_id.name, _Promise(asked.index, asked_us, self._window_ms))
            else:
                self.repeat_count += asked.result is not None
            if self._world.now_us < until_us:
                self._soon(partial(self._try, token, operation, until_us), 3 * PACE_MS)
            else:
                self._soon(self._publish, PACE_MS)

        self._ask(operation, then, token)

    def _stored_again(self, key: str, promise: _Promise) -> None:
        known = self._stored.setdefault(key, [])
        for first, second in ((one, promise) for one in known):
            if first.is_broken_by(second.index, self._world.now_us):
                raise Violation(
                    f"{key} was stored by entry {first.index} and again by {second.index}, at most "
                    f"{(self._world.now_us - first.asked_us) / US_PER_S:.3f} s later: its window is {first.lasts_ms} ms"
                )
        known.append(promise)

    # Workers.

    def _work(self) -> None:
        token = self._clients.next_token("l")
        lease_ms = self._random.choice(LEASES_MS)
        operation = LeasePull(
            not_after_ms=0,
            topic=TOPIC,
            consumer=CONSUMER,
            count_max=self._random.choice((1, 3, 10)),
            bytes_max=1_000_000,
            lease_ms=lease_ms,
            level_min=0,
            nonce=token.ljust(NONCE_BYTES, b"."),
            in_flight_max=0,
        )
        asked_us = self._world.now_us

        def then(asked: Answered) -> None:
            if isinstance(asked.result, Leased) and asked.result.ranges:
                self._leased(asked.result, _Promise(asked.index, asked_us, lease_ms))
            self._soon(self._work, PACE_MS)

        self._ask(operation, then, token)

    def _leased(self, leased: Leased, promise: _Promise) -> None:
        places = [
            (found.messages.partition, found.messages.offset + number)
            for found in leased.ranges
            for number in range(found.messages.count)
        ]
        self.lease_count += len(places)
        for place in places:
            known = self._leases.setdefault(place, [])
            for first in known:
                if first.is_broken_by(promise.index, self._world.now_us):
                    raise Violation(
                        f"{TOPIC} {place} was leased by entry {first.index} for {first.lasts_ms} ms and again by "
                        f"{promise.index}, at most {(self._world.now_us - first.asked_us) / US_PER_S:.3f} s later"
                    )
            known.append(promise)
        # Most are kept beyond their end, so that the next worker shows when that was.
        if self._random.random() < 0.5:
            after_ms = self._random.choice((0.3, 0.9, 1.3)) * promise.lasts_ms
            self._world.at(int(after_ms * US_PER_MS), partial(self._settle, leased.nonce, places))

    def _settle(self, nonce: bytes, places: list[tuple[int, int]]) -> None:
        if self._is_over:
            return
        for place in places:
            self._leases.pop(place, None)
        items = [SettleItem(SettleKind.ACK, *place, nonce) for place in places]
        self._ask(Settle(0, TOPIC, CONSUMER, items), ignore)
