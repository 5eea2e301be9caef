"""Upkeep on the leader: passes applied events to retention, expiry, delayed messages, schedules and flows."""

from collections.abc import Callable, Sequence
from typing import get_args

import structlog

from falconq_cluster.server.broker.limits import BrokerLimits, BrokerMetrics
from falconq_cluster.server.broker.room.waits import RoomWaits
from falconq_cluster.server.broker.upkeep.cleanup import ExpirySweep
from falconq_cluster.server.broker.upkeep.delayed import DelayedRelease
from falconq_cluster.server.broker.upkeep.flows import FlowRunner
from falconq_cluster.server.broker.upkeep.retention import RetentionSweep
from falconq_cluster.server.broker.upkeep.schedules import ScheduleRunner
from falconq_cluster.server.broker.upkeep.ticks import Ticks
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.machine.commands.schedules import RunOutcome
from falconq_cluster.server.machine.events import (
    ClockSetBack,
    ConsumerExpired,
    ConsumerUnlinked,
    DeadLettered,
    DelayedAdded,
    DelayedReleased,
    DirectoryChanged,
    Erased,
    Event,
    ExpireApplied,
    FlowsAdvanced,
    FlowTaskAdded,
    InFlightChanged,
    JobsChanged,
    KeysExpired,
    LeftUndone,
    LevelGrew,
    MessagesExpired,
    ResultsLeftOut,
    ScheduleChanged,
    SchedulesRan,
    TopicDeleted,
    TopicPurged,
)
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.operations.homes import is_foreign
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.raft.ports import RaftView
from falconq_cluster.server.raft.snapshots.freeze import Freeze

UPKEEP_EVENTS: frozenset[type[Event]] = frozenset(get_args(Event)) - {LevelGrew, InFlightChanged}
"""The events that concern upkeep. Most publishes and pulls produce none of them."""
Notable = ClockSetBack | ConsumerExpired | TopicDeleted | TopicPurged | DeadLettered
"""The events that operators want to know of. Dead letters are reported on the leader, the others on every node."""


class Upkeep:
    """Proposes upkeep commands on the leader; idle elsewhere."""

    def __init__(
        self,
        *,
        raft: RaftView,
        machine: Callable[[], Machine],
        views: Callable[[], Views],
        clock: Clock,
        limits: BrokerLimits,
        metrics: BrokerMetrics,
        freeze: Freeze,
        room_waits: RoomWaits,
    ) -> None:
        self._freeze = freeze
        self._raft = raft
        self._machine = machine
        self._metrics = metrics
        self.noticed: Callable[[Notable], None] = lambda _event: None
        """Called with each notable event."""
        self.retention = RetentionSweep(raft=raft, machine=machine, clock=clock, limits=limits)
        self._expiry = ExpirySweep(raft=raft, machine=machine, clock=clock, limits=limits)
        self._delayed = DelayedRelease(raft=raft, state=lambda: machine().state, clock=clock)
        self._schedules = ScheduleRunner(raft=raft, views=views, clock=clock, limits=limits, waits=room_waits)
        self._flows = FlowRunner(raft=raft, views=views, clock=clock)
        self.schedule_shares = self._schedules.shares
        self.ticks = Ticks(raft=raft, machine=machine, clock=clock)
        self._duties = (self.retention, self._expiry, self._delayed, self._schedules, self._flows, self.ticks)

    def take(self) -> list[bytes]:
        """On the leader: the upkeep commands to append now."""
        if self._freeze.is_frozen:
            return []
        return [command for duty in self._duties if duty.is_due for command in duty.take()]

    def applied(self, events: Sequence[Event]) -> None:
        """Passes an entry's events on, and counts removed messages and consumers."""
        for event in events:
            if type(event) not in UPKEEP_EVENTS:
                continue  # Fast path: most events don't concern upkeep, and `match` would try every case.
            match event:
                case JobsChanged():
                    self._flows.changed(event)
                case Erased():
                    self.retention.erased(event.count, keeps_up=event.keeps_up)
                    self._count_trimmed(event)
                case TopicPurged():
                    self._flows.topic_changed(event.topic)
                    self.retention.consider()
                    self._count_trimmed(event)
                    self.noticed(event)
                case TopicDeleted():
                    self._flows.topic_changed(event.topic)
                    self.retention.consider()
                    # A topic that has moved to another shard is not reported as deleted.
                    if not is_foreign(self._machine().state, event.topic):
                        self.noticed(event)
                case ConsumerUnlinked():
                    self._flows.consumer_unlinked(event)
                    self.retention.consider()
                case KeysExpired():
                    self.retention.consider()
                case ClockSetBack():
                    self.consider()
                    self.noticed(event)
                case DelayedAdded():
                    self._delayed.consider()
                case DelayedReleased():
                    self._delayed.applied()
                case FlowTaskAdded():
                    self._flows.added(event)
                case FlowsAdvanced():
                    self._flows.applied()
                case DirectoryChanged():
                    self._flows.resume()
                    self._schedules.consider()
                case ScheduleChanged():
                    self._schedules.consider()
                case SchedulesRan():
                    self._schedules.ran(event)
                    self._count_runs(event)
                case ExpireApplied():
                    self._expiry.applied()
                case LeftUndone():
                    self._expiry.left_undone(event)
                case DeadLettered() if self._raft.is_leader:
                    self._metrics.dead_letter_count += event.count
                    self._metrics.topics.of(event.topic).dead_lettered += event.count
                    self.noticed(event)
                case ResultsLeftOut() if self._raft.is_leader:
                    self._metrics.left_out_result_count += event.count
                case ConsumerExpired():
                    self._count_expired(event)
                    self.noticed(event)
                case MessagesExpired() if self._raft.is_leader:
                    self._metrics.expired_message_count += event.count
                case _:
                    pass
        self.retention.changed(events)

    def _count_runs(self, event: SchedulesRan) -> None:
        if not self._raft.is_leader:
            return
        for topic, name, outcome, missed_count in event.runs:
            self._metrics.schedule_run_counts[RunOutcome(outcome)] += 1
            self._metrics.schedule_run_counts[RunOutcome.MISSED] += missed_count
            if outcome == RunOutcome.REFUSED:
                structlog.get_logger().warning("schedule_run_refused", topic=topic, schedule=name)

    def _count_expired(self, event: ConsumerExpired) -> None:
        if self._raft.is_leader:
            self._metrics.expired_consumer_count += 1
            structlog.get_logger().warning(
                "consumer_expired", topic=event.topic, consumer=event.consumer, idle_ms=event.idle_ms
            )

    def _count_trimmed(self, event: Erased | TopicPurged) -> None:
        if self._raft.is_leader:
            self._metrics.trimmed_count += event.count
            self._metrics.trimmed_bytes += event.count_bytes

    def consider(self) -> None:
        """Resumes upkeep if this node is the leader now, unless it is frozen to show a backup unchanged."""
        if not self._freeze.is_frozen:
            for duty in self._duties:
                duty.resume()

    def stop(self) -> None:
        """Stops proposing."""
        for duty in self._duties:
            duty.stop()
