"""The leader writes the elapsed time to the log while leases or other waits are running (P11).

Elapsed time is the clock by which such waits end. After a restart of all nodes it resumes from the last log entry, so
in a quiet cluster the waits would lose their progress. The leader therefore proposes a `Tick` now and then, until an
entry has been written after the end of the last wait. A cluster without waits writes nothing.
"""

from collections.abc import Callable, Iterator
from itertools import islice

from falconq_cluster.server.broker.upkeep.duty import Duty
from falconq_cluster.server.clock import Clock, until_tick_ms
from falconq_cluster.server.machine.commands.cluster import Tick
from falconq_cluster.server.machine.delivery.consumers import config_of
from falconq_cluster.server.machine.delivery.rates import is_at_rate
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.operations.clock import JUMP_MS_MIN
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState
from falconq_cluster.server.raft.ports import RaftView

CHECK_MS = 1000
INTERVAL_MS_MIN, INTERVAL_MS_MAX = 2000, 60_000
PARTS = 10
"""Ticks come often enough that a restart loses at most 1/`PARTS` of a wait, within the two interval bounds above."""
EXPIRY_INTERVAL_MS_MAX = JUMP_MS_MIN // 2
"""The longest interval between ticks while a consumer may expire as idle.

Most consumers can, after a week without use, so most unused clusters write one entry at this interval.
"""
NEVER_MS = 1 << 62
LOOKED_AT_MAX = 2000
"""Topics and consumers that are examined in one loop iteration."""


class Ticks(Duty):
    """Proposes `Tick`."""

    is_due = False

    def __init__(self, *, raft: RaftView, machine: Callable[[], Machine], clock: Clock) -> None:
        super().__init__(raft, clock)
        self._machine = machine
        self._alarm = self._new_alarm(self._check)
        self._index = 0
        """The applied index at the last check. The following fields describe the state at that index."""
        self._has_ticked = False
        self._quiet_since_ms = 0
        """The elapsed time of the last entry other than a `Tick`. Every current wait began no later than this."""
        self._scan: Iterator[int] | None = None
        self._interval_ms = NEVER_MS
        """The shortest time between ticks that any topic or consumer scanned so far needs."""

    def _next_operations(self) -> list[Tick]:
        self.is_due = False
        return [Tick()]

    def before_stop(self) -> bool:
        """Proposes a last tick if this node leads and the cluster has been quiet. Returns whether it did."""
        # Tick even if nothing waits. Otherwise the next start would treat the time since the last entry as an outage,
        # which does not count toward the age of messages.
        is_wanted = self._raft.is_leader and self._unstored_ms() >= CHECK_MS
        if is_wanted:
            self._tick()
        return is_wanted

    def consider(self) -> None:
        if not self._alarm.is_set and self._raft.is_leader:
            self._alarm.set(until_tick_ms(self._clock, CHECK_MS))

    def _unstored_ms(self) -> int:
        return self._raft.elapsed_ms() - self._machine().elapsed_ms

    def _tick(self) -> None:
        self._has_ticked, self._outstanding_count = True, 0  # No event reports that the last tick was applied.
        self._wake()

    def _check(self) -> None:
        machine = self._machine()
        if not self._raft.is_leader:
            self.is_due = False
            return
        if machine.applied_index != self._index:
            if not self._has_ticked or machine.applied_index != self._index + 1:
                self._quiet_since_ms = machine.elapsed_ms
            self._index, self._has_ticked = machine.applied_index, False
            self._scan, self._interval_ms = self._intervals(), NEVER_MS
        if self._scan is not None and self._unstored_ms() >= INTERVAL_MS_MIN:
            found = list(islice(self._scan, LOOKED_AT_MAX))
            self._interval_ms = min([self._interval_ms, *found])
            if len(found) == LOOKED_AT_MAX:
                self._alarm.set(1)
                return
            self._scan = None
        if not self._has_ticked and self._unstored_ms() >= self._interval_ms:
            self._tick()
        self.consider()

    def _intervals(self) -> Iterator[int]:
        """Yields the time between ticks that each topic and consumer needs. It is invalid once an entry is applied."""
        machine = self._machine()
        state = machine.state
        usual_ms = min(max((machine.elapsed_ms - self._quiet_since_ms) // PARTS, INTERVAL_MS_MIN), INTERVAL_MS_MAX)
        if len(state.dedupe):
            yield INTERVAL_MS_MAX
        if len(state.lasting_keys):
            yield EXPIRY_INTERVAL_MS_MAX
        for topic in state.topics.values():
            yield usual_ms if topic.redrive_left else NEVER_MS
            for consumer in topic.consumers.values():
                yield usual_ms if _has_wait(machine, topic, consumer) else _expiry_interval_ms(state, consumer)


def _has_wait(machine: Machine, topic: TopicState, consumer: ConsumerState) -> bool:
    """Whether the consumer has a lease, a retry delay or a rate limit's window that ends after the last log entry."""
    in_flight, rates, stored_ms = consumer.in_flight, consumer.rates, machine.elapsed_ms
    if in_flight.is_leased_at(stored_ms) or in_flight.ready_count_at(NEVER_MS, 0) > in_flight.ready_count_at(
        stored_ms, 0
    ):
        return True
    if rates is not None and (rates.first_usage is not None or is_at_rate(consumer, stored_ms)):
        return True
    for priority, summary in enumerate(consumer.retries):
        # Scan the store, because `summary` has only the earliest retry, which may be due while later ones still wait.
        start, stop = (
            keys.retry_due_key(topic.number, consumer.number, priority, (ms, 0, 0)) for ms in (stored_ms + 1, NEVER_MS)
        )
        if summary.count and next(machine.reader.scan_keys(start, stop), None) is not None:
            return True
    return False


def _expiry_interval_ms(state: State, consumer: ConsumerState) -> int:
    after_ms = config_of(state, consumer).expire_after_ms
    return min(max(after_ms // PARTS, INTERVAL_MS_MIN), EXPIRY_INTERVAL_MS_MAX) if after_ms else NEVER_MS
