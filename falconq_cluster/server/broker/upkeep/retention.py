"""The leader proposes the commands that remove old, excess or settled messages and erase deleted data.

Rules:
- At most one such command is outstanding in a term, and the next one waits `trim_interval_ms`, so that trimming
  millions of messages leaves the log to clients (P12).
- A busy work queue always has newly settled messages. While the commands remove them fast enough and the topic has
  room, its next scan waits `REST_MS`, because each command costs all members a sync. A quiet queue, from which a
  command has removed less than `BUSY_COUNT` messages, waits for the next round.
- A topic that grows too large is trimmed at once. If removing settled messages may be enough, it is first scanned for
  them. For age and settled messages, all topics that may need trimming are scanned in rounds, a bounded amount in one
  loop iteration.
- A log's settled messages go whatever their age while the leader's disk is tight or a majority's are low, and once
  after the log has refused a write. For such disks, the idempotency keys that last a day go too.
- A topic is not scanned again until what its last scan found is applied, so that a scan knows of all settled messages
  that the topic still has (P15).
"""

from collections import deque
from collections.abc import Callable, Sequence

from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.upkeep.duty import Duty
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.machine.commands.codec import AnyOperation
from falconq_cluster.server.machine.commands.topics import (
    ApplyRetention,
    DropOverflow,
    EraseDeleted,
    ForgetLastingKeys,
    LevelGaps,
    NeedRoom,
    RemoveSettled,
)
from falconq_cluster.server.machine.commands.topics import RetentionScan as Found
from falconq_cluster.server.machine.events import Event, TopicChanged, TopicOverfull, TopicPurged, TopicRefusedWrite
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.operations.gaps import Budget
from falconq_cluster.server.machine.operations.retention import is_far_over_size, is_over, makes_gaps, needs_room
from falconq_cluster.server.machine.views.retention_scan import RetentionScanner, retention_command
from falconq_cluster.server.raft.ports import RaftView

TOPICS_MAX = 200
"""Topics that are scanned in one loop iteration, or named by one command."""
LOOKS_MAX = 4_000
"""The scans of one loop iteration do at most this many units of `RetentionScanner`'s work, which take about 2 ms."""
REST_MS = 100
BUSY_COUNT = 8
"""A topic is busy if one command removes at least this many of its messages."""
ITEMS_MAX = 500
"""A command takes no further topics once it names this many positions to trim, since one entry can't remove more."""


class RetentionSweep(Duty):
    """Proposes retention commands.

    A topic with very many consumers is scanned in steps, `trim_interval_ms` apart (machine/views/retention_scan.py).
    """

    def __init__(self, *, raft: RaftView, machine: Callable[[], Machine], clock: Clock, limits: BrokerLimits) -> None:
        super().__init__(raft, clock)
        self._machine, self._limits = machine, limits
        self.is_disk_tight: Callable[[], bool] = lambda: False
        """Tells whether this node's disk is getting full (node/disk/disk_space.py)."""
        self._pause, self._rest_alarm = self._new_alarm(self.consider), self._new_alarm(self._rested)
        self._scan_alarm, self._sweep_alarm = self._new_alarm(self._continue_scan), self._new_alarm(self._sweep)
        self._over: dict[str, None] = {}
        """Topics that may exceed their age or size; each is checked again before it is proposed."""
        self._first_over = ""
        """The topic of `_over` that went first in the last command."""
        self._found: dict[str, tuple[Found, list[LevelGaps]]] = {}
        """By topic, the messages that a scan found removable because consumers have passed them.

        They await a command.
        """
        self._settled: dict[str, RetentionScanner] = {}
        """By topic, a scan that has found settled messages behind unsettled ones, which are not proposed yet."""
        self._full: dict[str, RetentionScanner] = {}
        """Like `_settled`, but for topics that may be too large even without their settled messages."""
        self._refusing: set[str] = set()
        """The logs that have refused a write since their last scan began."""
        self._early: set[str] = set()
        """The logs whose last scan has found settled messages to remove early."""
        self._proposed: dict[str, None] = {}
        """The topics in the outstanding command. They are scanned again afterwards, as it may not remove everything."""
        self._changed: dict[str, None] = {}
        """Recently changed topics. They are scanned ahead of those in `_round`."""
        self._resting: dict[str, None] = {}
        """Topics that move to `_changed` when `_rest_alarm` rings."""
        self._round: deque[str] = deque()
        """The topics that the current periodic pass over all trimmable topics has yet to scan."""
        self._is_round_busy = False
        """Whether the last scans of `_round` found settled messages.

        If so, the next ones start without the usual pause.
        """
        self._scan: RetentionScanner | None = None
        """The unfinished scan."""
        self._are_keys_due = False
        """Whether the last sweep has found lasting idempotency keys on disks that are nearly full."""
        self._kinds: deque[Callable[[], AnyOperation | None]] = deque(
            (self._erase_deleted, self._forget_keys, self._drop_overflow, self._remove_settled, self._trim_levels)
        )
        """The functions that each build one kind of command. They take turns, so that no kind starves."""

    def _next_operations(self) -> list[AnyOperation]:
        self._await_sweep()
        if not self._pause.is_set and self._has_caught_up():
            for _ in range(len(self._kinds)):
                self._kinds.rotate(-1)
                if (operation := self._kinds[-1]()) is not None:
                    early = [name for name in self._proposed if name in self._early]
                    return [NeedRoom(early), operation] if early else [operation]
        return []

    def _begin_term(self) -> None:
        """Also discards the scans that a command of an earlier term could make outdated."""
        super()._begin_term()
        self._changed |= self._proposed | dict.fromkeys(self._full)
        self._proposed.clear()
        self._full.clear()
        self._scan = None

    def _has_caught_up(self) -> bool:
        """Whether this node has applied an entry of the current term, so no older command can still take effect."""
        return self._machine().applied_term == self._term

    def _erase_deleted(self) -> EraseDeleted | None:
        return EraseDeleted() if self._machine().state.deletions else None

    def _forget_keys(self) -> ForgetLastingKeys | None:
        if not self._are_keys_due or self._machine().state.deletions:  # Their number is limited.
            return None
        self._are_keys_due = False
        return ForgetLastingKeys()

    def _are_disks_short(self) -> bool:
        return self.is_disk_tight() or bool(self._raft.disks_low())

    def _drop_overflow(self) -> DropOverflow | None:
        if not self._full:
            return None
        scans = self._take_scans(self._full)
        # The scans that did not fit into this command will be outdated by the next one. So use them only to remove the
        # settled messages that they found, and not to drop messages for size.
        self._settled |= self._full
        self._full.clear()
        return DropOverflow([scan.full_topic for scan in scans])

    def _remove_settled(self) -> RemoveSettled | None:
        if not self._settled:
            return None
        scans = [scan.settled for scan in self._take_scans(self._settled)]
        is_last = not self._settled and not any(scan.has_more for scan in scans)
        return RemoveSettled([level for scan in scans for level in scan.found], is_last)

    def _take_scans(self, waiting: dict[str, RetentionScanner]) -> list[RetentionScanner]:
        """Takes the first scans, as many as one command can carry out."""
        budget, scans = Budget.of(self._machine().limits), list[RetentionScanner]()
        while waiting and len(scans) < TOPICS_MAX:
            name = next(iter(waiting))
            if not budget.share_with(waiting[name].settled.budget) and scans:
                break
            scans.append(waiting.pop(name))
            self._proposed[name] = None
        return scans

    def _trim_levels(self) -> ApplyRetention | None:
        over = list(self._over)[:TOPICS_MAX]
        for name in over:
            del self._over[name]
        over = self._in_turn([name for name in over if self._is_over(name)])
        scans: list[Found] = []
        gaps: list[LevelGaps] = []
        count = 0
        while self._found and count < ITEMS_MAX:
            found, its_gaps = self._found.pop(next(iter(self._found)))
            scans.append(found)
            gaps += its_gaps
            count += found.item_count + sum(len(level.gaps) for level in its_gaps)
        if not over and not scans:
            return None
        self._proposed |= dict.fromkeys([*over, *(found.topic for found in scans)])
        return retention_command(over, scans, gaps)

    def _in_turn(self, names: list[str]) -> list[str]:
        """Orders the topics so that another one is first each time, because the first may use up a whole command."""
        names.sort(key=lambda name: (name <= self._first_over, name))
        self._first_over = names[0] if names else self._first_over
        return names

    def _is_over(self, name: str) -> bool:
        state = self._machine().state
        topic = state.topics.get(name)
        return topic is not None and is_over(state, topic, self._raft.log_time_ms(), self._raft.elapsed_ms())

    def erased(self, count: int, *, keeps_up: bool) -> None:
        """Notes that the outstanding command was applied, and schedules new scans of its topics.

        The next command follows after `trim_interval_ms`.
        """
        state = self._machine().state
        for name in self._proposed:
            is_pressed = name not in state.topics or name in self._early or needs_room(state, state.topics[name])
            may_rest = keeps_up and not is_pressed
            if not may_rest or count >= BUSY_COUNT:
                (self._resting if may_rest else self._changed)[name] = None
        self._proposed.clear()
        if self._resting:
            self._rest_alarm.set_within(REST_MS)
        if self._raft.is_leader:
            self._pause.set_within(self._limits.trim_interval_ms)
        self.applied()

    def consider(self) -> None:
        """Proposes and scans, if this node is the leader and there may be something to remove."""
        if not self._raft.is_leader:
            return
        has_found = self._over or self._found or self._settled or self._full or self._are_keys_due
        if has_found or self._machine().state.deletions:
            self._raft.request_step()
        if not self._scan_alarm.is_set and (self._changed or self._scan or self._is_round_busy):
            self._scan_alarm.set(self._limits.trim_interval_ms)
        self._await_sweep()

    def _await_sweep(self) -> None:
        state = self._machine().state
        if not self._sweep_alarm.is_set and (state.trimmable or len(state.lasting_keys)):
            self._sweep_alarm.set(self._limits.retention_interval_ms)

    def changed(self, events: Sequence[Event]) -> None:
        """Schedules scans of the topics that an entry changed."""
        state = self._machine().state
        if not self._raft.is_leader or not state.trimmable:
            return
        for event in events:
            if isinstance(event, TopicOverfull):
                topic = state.topics.get(event.topic)
                if topic is not None and (makes_gaps(state, topic) or needs_room(state, topic)):
                    self._changed[event.topic] = None
                if topic is not None and (not makes_gaps(state, topic) or is_far_over_size(topic)):
                    self._over[event.topic] = None
            elif isinstance(event, TopicRefusedWrite):
                self._refusing.add(event.topic)
                self._changed[event.topic] = None
            elif isinstance(event, TopicChanged | TopicPurged) and event.topic in state.trimmable:
                self._changed[event.topic] = None
        self.consider()

    def _rested(self) -> None:
        self._changed |= self._resting
        self._resting = {}
        self.consider()

    def _continue_scan(self) -> None:
        self._scan_topics(is_round=self._is_round_busy)
        self.consider()

    def _sweep(self) -> None:
        """Continues the periodic pass over all trimmable topics, unless a topic's scan is still unfinished."""
        self._are_keys_due = len(self._machine().state.lasting_keys) > 0 and self._are_disks_short()
        if self._scan is None:
            self._scan_topics(is_round=True)
        self.consider()

    def _scan_topics(self, *, is_round: bool = False) -> None:
        """Continues scanning: recently changed topics and, if `is_round`, those of the round."""
        if not self._raft.is_leader:
            self._forget()
            return
        self._follow_term()
        if not self._has_caught_up():
            return
        if self._scan is not None and self._scan.machine is not self._machine():
            self._scan = None  # A snapshot has replaced the store that it reads.
        if is_round and not self._round:
            self._round.extend(self._machine().state.trimmable)
        budget, topics, self._is_round_busy = LOOKS_MAX, 0, False
        while budget > 0 and topics < TOPICS_MAX and (scan := self._scan or self._begin(is_round=is_round)):
            self._scan = scan
            budget = scan.look(budget)
            if scan.is_done:
                self._scan = None
                topics += 1
                self._record(scan)
                self._is_round_busy = self._is_round_busy or (is_round and bool(scan.settled.found))

    def _begin(self, *, is_round: bool) -> RetentionScanner | None:
        """Starts a scan of the next topic that still exists."""
        machine = self._machine()
        while self._changed or (is_round and self._round):
            if self._changed:
                name = next(iter(self._changed))
                del self._changed[name]
            else:
                name = self._round.popleft()
            is_waiting = any(name in each for each in (self._found, self._settled, self._full, self._proposed))
            if is_waiting:
                continue
            is_room_short = name in self._refusing or self._are_disks_short()
            self._refusing.discard(name)
            self._early.discard(name)
            if name in machine.state.trimmable:
                return RetentionScanner(
                    machine,
                    machine.state.topics[name],
                    log_time_ms=self._raft.log_time_ms(),
                    elapsed_ms=self._raft.elapsed_ms(),
                    is_room_short=is_room_short,
                )
        return None

    def _record(self, scan: RetentionScanner) -> None:
        topic = scan.topic
        if self._machine().state.topics.get(topic.name) is not topic:
            return
        found = scan.found
        if scan.frees_early and (found.acked or scan.settled.found):
            self._early.add(topic.name)
        if found.item_count or scan.gaps:
            self._found[topic.name] = found, scan.gaps
        if scan.is_full:
            self._full[topic.name] = scan
        elif scan.settled.found or scan.awaits_entry:
            self._settled[topic.name] = scan
        elif scan.settled.has_more:
            self._changed[topic.name] = None
        if scan.is_over:
            self._over[topic.name] = None

    def _forget(self) -> None:
        self._over.clear()
        self._found.clear()
        self._settled.clear()
        self._full.clear()
        self._refusing.clear()
        self._early.clear()
        self._proposed.clear()
        self._changed.clear()
        self._resting.clear()
        self._round.clear()
        self._is_round_busy = self._are_keys_due = False
        state = self._machine().state
        for name in state.trimmable:
            state.topics[name].forget_settlements()
        self._scan = None
