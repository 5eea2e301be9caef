"""Leader-side retention sweep: proposes EraseDeleted and ApplyRetention while there is something to remove.

Rules:
- At most one of them is outstanding in a term, and the next one waits `trim_interval_ms`, so that trimming millions of
  messages leaves the log to clients (P12).
- Nothing kept here decides anything: the next leader finds what is left in the machine's state.
- A topic that grows too large is proposed at once. For age and settled messages, all topics that may need trimming are
  scanned in rounds, a bounded amount in one loop iteration.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from falconq_cluster.broker.limits import BrokerLimits
from falconq_cluster.clock import Clock, Timer
from falconq_cluster.machine.commands.codec import AnyOperation, Command, encode_command
from falconq_cluster.machine.commands.topics import ApplyRetention, EraseDeleted, LevelGaps
from falconq_cluster.machine.commands.topics import RetentionScan as Found
from falconq_cluster.machine.events import Event, TopicChanged, TopicOverfull, TopicPurged
from falconq_cluster.machine.machine import Machine
from falconq_cluster.machine.operations.retention import is_over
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
        self._changed: dict[str, None] = {}
        """Recently changed topics; they are scanned before the round goes on."""
        self._round: deque[str] = deque()
        """Topics left in this round."""
        self._scan: RetentionScanner | None = None
        """The unfinished scan."""
        self._was_deletion = False
        """Whether the last command was for deleted topics: they alternate with others."""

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
        has_deletions = bool(self._machine().state.deletions)
        operation = None if has_deletions and not self._was_deletion else self._trim_levels()
        self._was_deletion = has_deletions and operation is None
        if operation is not None:
            return operation
        return EraseDeleted() if has_deletions else None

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
        return topic is not None and is_over(topic, self._raft.log_time_ms())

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
        if self._machine().state.deletions or self._over or self._found:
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
                self._over[event.topic] = None  # Needs no scan.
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
            if name in machine.state.trimmable and name not in self._found:
                times = {"log_time_ms": self._raft.log_time_ms(), "elapsed_ms": self._raft.elapsed_ms()}
                return RetentionScanner(machine, machine.state.topics[name], **times)
        return None

    def _record(self, scan: RetentionScanner) -> None:
        topic = scan.topic
        if self._machine().state.topics.get(topic.name) is not topic:
            return
        if scan.is_over:
            self._over[topic.name] = None
        found = scan.found
        if found.place_count or scan.gaps:
            self._found[topic.name] = found, scan.gaps

    def _forget(self) -> None:
        self._over.clear()
        self._found.clear()
        self._changed.clear()
        self._round.clear()
        self._scan = None

    def stop(self) -> None:
        """Stops proposing."""
        for timer in (self._timer, self._scan_timer, self._sweep_timer):
            if timer is not None:
                timer.cancel()
        self._timer = self._scan_timer = self._sweep_timer = None
