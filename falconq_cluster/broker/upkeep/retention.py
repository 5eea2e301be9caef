"""Leader-side retention sweep: proposes EraseDeleted, ApplyRetention and RemoveSettled while they have work.

Rules:
- At most one of them is outstanding in a term, and the next one waits `trim_interval_ms`, so that trimming millions of
  messages leaves the log to clients (P12).
- Nothing kept here decides anything: the next leader finds what is left in the machine's state.
- A topic that grows too large is proposed at once, or scanned at once if settled messages may make room. For age and
  settled messages, all topics that may need trimming are scanned in rounds, a bounded amount in one loop iteration.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from falconq_cluster.broker.limits import BrokerLimits
from falconq_cluster.clock import Clock, Timer
from falconq_cluster.machine.commands.codec import AnyOperation, Command, encode_command
from falconq_cluster.machine.commands.topics import ApplyRetention, EraseDeleted, LevelGaps, RemoveSettled
from falconq_cluster.machine.commands.topics import RetentionScan as Found
from falconq_cluster.machine.events import Event, TopicChanged, TopicOverfull, TopicPurged
from falconq_cluster.machine.machine import Machine
from falconq_cluster.machine.operations.retention import is_over, removes_settled
from falconq_cluster.machine.views.retention_scan import RetentionScanner, retention_command
from falconq_cluster.raft.ports import RaftView

TOPICS_MAX = 200
"""Topics that are scanned in one loop iteration, or named by one command."""
LOOKS_MAX = 4_000
"""Cost of the scans in one loop iteration, as RetentionScanner counts it: about 2 ms."""
PLACES_MAX = 500
"""Once its scans name this many positions, a command takes no more scans: it can't trim and erase more at a time."""


class RetentionSweep:
    """Proposes retention commands on the leader; idle elsewhere.

    A topic with very many consumers is scanned in steps, `trim_interval_ms` apart (machine/views/retention_scan.py).
    """

    def __init__(
        self,
        *,
        raft: RaftView,
        machine: Callable[[], Machine],
        clock: Clock,
        limits: BrokerLimits,
    ) -> None:
        self._raft = raft
        self._machine = machine
        self._clock = clock
        self._limits = limits
        self._term = 0
        """Term in which a retention command is outstanding; 0 when none is."""
        self._timer: Timer | None = None
        self._scan_timer: Timer | None = None
        self._sweep_timer: Timer | None = None
        self._over: dict[str, None] = {}
        """Topics that may exceed their age or size; each is checked again before it is proposed."""
        self._found: dict[str, tuple[Found, list[LevelGaps]]] = {}
        """topic -> what its consumers' progress allows to be removed, not proposed yet."""
        self._settled: dict[str, RetentionScanner] = {}
        """By topic, a scan that has found settled messages behind unsettled ones, which are not proposed yet."""
        self._changed: dict[str, None] = {}
        """Recently changed topics; they are scanned before the round goes on."""
        self._round: deque[str] = deque()
        """Topics left in this round."""
        self._scan: RetentionScanner | None = None
        """The unfinished scan."""
        self._kinds: deque[Callable[[], AnyOperation | None]] = deque(
            (self._erase_deleted, self._remove_settled, self._trim_levels)
        )
        """The kinds of commands take turns."""

    def take(self) -> list[bytes]:
        """On the leader: the command to append now, if one is due."""
        self._await_sweep()
        if self._timer is not None or self._term == self._raft.term:
            return []
        operation = self._next()
        if operation is None:
            return []
        self._term = self._raft.term
        return [encode_command(Command("", 0, 0, [operation]))]

    def _next(self) -> AnyOperation | None:
        for _ in range(len(self._kinds)):
            self._kinds.rotate(-1)
            if (operation := self._kinds[-1]()) is not None:
                return operation
        return None

    def _erase_deleted(self) -> EraseDeleted | None:
        return EraseDeleted() if self._machine().state.deletions else None

    def _remove_settled(self) -> RemoveSettled | None:
        if not self._settled:
            return None
        scan = self._settled.pop(next(iter(self._settled)))
        self._changed[scan.topic.name] = None  # It may have more to remove than one command can.
        if scan.is_over:
            self._over[scan.topic.name] = None
        return RemoveSettled(scan.settled.found, not scan.settled.has_more)

    def _trim_levels(self) -> ApplyRetention | None:
        over = list(self._over)[:TOPICS_MAX]
        for name in over:
            del self._over[name]
        over = [name for name in over if self._is_over(name)]
        scans: list[Found] = []
        gaps: list[LevelGaps] = []
        count = 0
        while self._found and count < PLACES_MAX:
            found, its_gaps = self._found.pop(next(iter(self._found)))
            scans.append(found)
            gaps += its_gaps
            count += found.place_count + sum(len(level.gaps) for level in its_gaps)
        if not over and not scans:
            return None
        # They may have more to remove than one command can.
        self._changed |= dict.fromkeys([*over, *(found.topic for found in scans)])
        return retention_command(over, scans, gaps)

    def _is_over(self, name: str) -> bool:
        topic = self._machine().state.topics.get(name)
        return topic is not None and is_over(self._machine().state, topic, self._raft.log_time_ms())

    def applied(self) -> None:
        """Allows the next command, a little later."""
        self._term = 0
        if self._raft.is_leader and self._timer is None:
            self._timer = self._clock.call_later(self._limits.trim_interval_ms, self._resume)
            self.consider()

    def consider(self) -> None:
        """Proposes and scans, if this node is the leader and there may be something to remove."""
        if not self._raft.is_leader:
            return
        if self._machine().state.deletions or self._over or self._found or self._settled:
            self._raft.request_step()
        if self._scan_timer is None and (self._changed or self._scan):
            self._scan_timer = self._clock.call_later(self._limits.trim_interval_ms, self._continue_scan)
        self._await_sweep()

    def _await_sweep(self) -> None:
        if self._sweep_timer is None and self._machine().state.trimmable:
            self._sweep_timer = self._clock.call_later(self._limits.retention_interval_ms, self._sweep)

    def changed(self, events: Sequence[Event]) -> None:
        """Schedules scans of the topics that an entry changed."""
        state = self._machine().state
        if not self._raft.is_leader or not state.trimmable:
            return
        for event in events:
            if isinstance(event, TopicOverfull):
                topic = state.topics.get(event.topic)
                needs_scan = topic is not None and removes_settled(state, topic)
                (self._changed if needs_scan else self._over)[event.topic] = None
            elif isinstance(event, TopicChanged | TopicPurged) and event.topic in state.trimmable:
                self._changed[event.topic] = None
        self.consider()

    def _resume(self) -> None:
        self._timer = None
        self.consider()

    def _continue_scan(self) -> None:
        self._scan_timer = None
        self._scan_topics()
        self.consider()

    def _sweep(self) -> None:
        """Scans the next topics of the round; a round ends before the next one begins."""
        self._sweep_timer = None
        if not self._round:
            self._round.extend(self._machine().state.trimmable)
        if self._scan is None:
            self._scan_topics(is_round=True)
        self.consider()

    def _scan_topics(self, *, is_round: bool = False) -> None:
        """Continues scanning: recently changed topics and, if `is_round`, those of the round."""
        if not self._raft.is_leader:
            self._forget()
            return
        if self._scan is not None and self._scan.machine is not self._machine():
            self._scan = None  # A snapshot has replaced the store that it reads.
        budget, topics = LOOKS_MAX, 0
        while budget > 0 and topics < TOPICS_MAX and (scan := self._scan or self._begin(is_round=is_round)):
            self._scan = scan
            budget = scan.look(budget)
            if scan.is_done:
                self._scan = None
                topics += 1
                self._record(scan)

    def _begin(self, *, is_round: bool) -> RetentionScanner | None:
        """Starts a scan of the next topic that still exists."""
        machine = self._machine()
        while self._changed or (is_round and self._round):
            if self._changed:
                name = next(iter(self._changed))
                del self._changed[name]
            else:
                name = self._round.popleft()
            if name in machine.state.trimmable and name not in self._found and name not in self._settled:
                topic, now_ms = machine.state.topics[name], self._raft.log_time_ms()
                return RetentionScanner(machine, topic, log_time_ms=now_ms, elapsed_ms=self._raft.elapsed_ms())
        return None

    def _record(self, scan: RetentionScanner) -> None:
        topic = scan.topic
        if self._machine().state.topics.get(topic.name) is not topic:
            return
        found = scan.found
        if found.place_count or scan.gaps:
            self._found[topic.name] = found, scan.gaps
        if scan.settled.found:
            self._settled[topic.name] = scan  # Its settled messages must go before any is dropped for size.
        elif scan.is_over:
            self._over[topic.name] = None
        elif scan.settled.has_more:
            self._changed[topic.name] = None

    def _forget(self) -> None:
        self._over.clear()
        self._found.clear()
        self._settled.clear()
        self._changed.clear()
        self._round.clear()
        state = self._machine().state
        for name in state.trimmable:
            state.topics[name].forget_settlements()
        self._scan = None

    def stop(self) -> None:
        """Stops proposing."""
        for timer in (self._timer, self._scan_timer, self._sweep_timer):
            if timer is not None:
                timer.cancel()
        self._timer = self._scan_timer = self._sweep_timer = None
