"""Records what happens to the cluster as events.

Each event has one author: the member that it happened to, or the leader. Events that come from a log entry have the
same wording on all members. An event is one sentence, and also a line in its author's log. An event about a topic names
the topic, so that it is shown only to callers who may see it.

Leadership and connections are polled, so a connection that drops and returns between two polls is missed. Dead letters
and quota refusals cause an event only when they begin.
"""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Protocol, assert_never

from falconq_cluster.server.broker.upkeep.upkeep import Notable
from falconq_cluster.server.clock import Alarm, Clock, until_tick_ms
from falconq_cluster.server.gateway.ports import ClusterEvent
from falconq_cluster.server.machine.events import ClockSetBack, ConsumerExpired, DeadLettered, TopicDeleted, TopicPurged
from falconq_cluster.server.node.monitoring.events import EVENTS_MAX, EventSet, new_event
from falconq_cluster.server.raft.ports import EventLog

QUIET_MS = 60_000
"""A dead letter or a quota refusal is recorded as an event only if none of its kind occurred for this long."""
PERIOD_MS = 500
SETTLE_MS = 10
"""After a connection or the leader changes, polling waits this long so that it sees related changes together.

The wait is shorter than an election.
"""

TEXTS: Mapping[str, str] = {
    "node_started": "{node} started with release {version}",
    "node_stopping": "{node} is stopping",
    "leader_stepped_down": "{node} stepped down: {reason}",
    "full_gc_awaits_handover": "{node} hands over leadership to collect garbage, because its memory has grown",
    "log_time_stepped": "log time stepped forward by {step_ms} ms, to the clocks of a majority",
    "snapshot_installed": "{node} installed a snapshot from {source}, up to index {index}",
    "snapshot_given_up": "{node} abandoned a snapshot: {reason}",
    "store_repair_started": "{node} repairs its store from the other members: {finding}",
    "damaged_store_deleted": "{node} deleted its old store, because its disk has no room for two",
    "store_repair_needs_room": "{node} can't repair its store, because its disk lacks {missing_bytes} bytes",
    "journal_repaired": "{node} has dropped the damaged part of its journal, which it no longer needs: {finding}",
    "store_repaired": "{node} has repaired its store from {source}",
    "disk_low": "the disk of {node} is low: {free_bytes} bytes are free",
    "disk_has_room": "the disk of {node} has room again: {free_bytes} bytes are free",
    "move_finished": "{families} moved to {target}",
    "move_given_up": "the move of {families} to {target} has failed: {reason}",
    "replicas_differ": "{node} and {peer} differ at index {index}",
}
"""The log events that are also recorded in the cluster's history, each with the sentence that operators see."""
TEXTS_OF_ENTRIES: Mapping[str, str] = {
    "version_raised": "the cluster's version is {version} now: all members can read it",
    "members_recorded": "the disks of all members are on record",
}
"""Every member logs these events when it applies an entry."""
CAUSES: Mapping[str, str] = {
    "leader_stepped_down": "{reason}",
    "leadership_transferred": "{leader} handed over",
    "higher_term_adopted": "{peer} had begun a later term",
}
"""If leadership is lost shortly after one of these log events, the history gives the event's text as the reason."""
CAUSE_MS = 3000
"""A reason from `CAUSES` is forgotten after this time, so that a failed handover is not blamed for a later election."""


class Cluster(Protocol):
    """The part of the cluster's state that the history polls."""

    @property
    def node_id(self) -> str: ...
    @property
    def members(self) -> tuple[str, ...]: ...
    @property
    def leader(self) -> str | None: ...
    @property
    def term(self) -> int: ...
    def is_connected(self, peer: str) -> bool: ...


class History:
    """Keeps events in memory, from the node's log, from applied entries and from polling the cluster."""

    def __init__(self, node_id: str, clock: Clock, log: EventLog, last_entry: Callable[[], tuple[int, int]]) -> None:
        """`last_entry` gives the index and the log time of the entry that was applied last."""
        self._node_id = node_id
        self._clock = clock
        self._log = log
        self._last_entry = last_entry
        self.events = EventSet()
        self.unsent: deque[ClusterEvent] = deque(maxlen=EVENTS_MAX)
        """This node's events that have not been sent to the other members yet."""
        self.on_event: Callable[[], None] = lambda: None
        """It is called after each of this node's events, and after the first connection to a member."""
        self.has_new_peer = False
        """Whether a member has connected for the first time since this node last sent its events to the others."""
        self._leader: tuple[str, int] | None = None
        """The last known leader and its term."""
        self._cause = ""
        self._cause_ms = 0
        self._has_leader = self._was_ready = self._is_settling = False
        self._members: tuple[str, ...] = ()
        self._connected: dict[str, bool] = {}
        """Whether each member was connected at the last poll. Members that have never connected are not listed."""
        self._recurred_ms: dict[tuple[str, str], int] = {}
        """Maps (event, subject) to the time at which it last happened, the oldest first."""
        self._cluster: Cluster | None = None
        self._alarm = Alarm(clock, self._poll)

    def log(self, event: str, **fields: object) -> None:
        """Logs an event, and also records it in the cluster's history if it matters to operators."""
        self._log(event, **fields)
        named = {"node": self._node_id} | fields
        if event in CAUSES:
            self._cause, self._cause_ms = CAUSES[event].format_map(named), self._clock.monotonic_ms()
        if event in TEXTS:
            self._keep(event, TEXTS[event].format_map(named), str(fields.get("topic", "")))
        elif event in TEXTS_OF_ENTRIES:
            self._keep_of_entry(event, TEXTS_OF_ENTRIES[event].format_map(fields))
        elif event == "readiness_changed":
            reasons = fields["reasons"]
            assert isinstance(reasons, list)
            self._was_ready |= not reasons
            if self._was_ready:  # A starting node is expected not to be ready.
                self._keep(event, f"{self._node_id} is " + (f"not ready: {'; '.join(reasons)}" if reasons else "ready"))

    def applied(self, event: Notable) -> None:
        """Records an event for what the last entry did. Only the leader reports dead letters."""
        if isinstance(event, ClockSetBack):
            self._log("log_time_set_back", step_ms=event.step_ms)
            self._keep_of_entry("log_time_set_back", f"log time was set back by {event.step_ms} ms")
            return
        topic = event.topic
        match event:
            case ConsumerExpired():
                text = f"the consumer {event.consumer} of {topic} expired: nobody had used it"
                self._keep_of_entry("consumer_expired", text, topic)
            case TopicDeleted():
                self._log("topic_deleted", topic=topic)
                self._keep_of_entry("topic_deleted", f"the topic {topic} was deleted", topic)
            case TopicPurged():
                self._log("topic_purged", topic=topic, count=event.count)
                self._keep_of_entry("topic_purged", f"all {event.count} messages of {topic} were removed", topic)
            case DeadLettered():
                if self._begins("dead_letters_begun", topic):
                    self._tell("dead_letters_begun", f"{topic} has new dead letters, from {event.consumer}", topic)
            case _:
                assert_never(event)

    def quota_refused(self, quota: str) -> None:
        if self._begins("quota_refusals_begun", quota):
            self._tell("quota_refusals_begun", f"{self._node_id} refuses requests beyond the quota {quota}")

    def _begins(self, event: str, subject: str) -> bool:
        """Notes an occurrence, and returns whether it is the first of this event and subject within `QUIET_MS`."""
        last_ms = self._recurred_ms.pop((event, subject), None)
        now_ms = self._recurred_ms[event, subject] = self._clock.monotonic_ms()
        while now_ms - self._recurred_ms[oldest := next(iter(self._recurred_ms))] >= QUIET_MS:
            del self._recurred_ms[oldest]
        return last_ms is None or now_ms - last_ms >= QUIET_MS

    def watch(self, cluster: Cluster) -> None:
        """Polls the cluster now, and then periodically until `stop`."""
        self._cluster = cluster
        self._poll()

    def _poll(self) -> None:
        if (cluster := self._cluster) is not None:
            self._see_members(cluster)
            self._see_leader(cluster)
            self._alarm.set(until_tick_ms(self._clock, PERIOD_MS))
            self._is_settling = False

    def look_soon(self) -> None:
        """Polls shortly, because leadership or a connection has changed."""
        if self._cluster is not None and not self._is_settling:
            self._is_settling = True
            self._alarm.set(SETTLE_MS)

    def stop(self) -> None:
        self._cluster = None
        self._alarm.cancel()

    def _see_leader(self, cluster: Cluster) -> None:
        leader, before = cluster.leader, self._leader
        if self._has_leader and self._clock.monotonic_ms() - self._cause_ms > CAUSE_MS:
            self._cause = ""
        if before is not None and self._has_leader and leader != before[0] and not self._cause:
            self._cause = self._why_lost(cluster, before[0])
        if leader is None:
            if self._has_leader and before is not None:
                self._tell("leader_lost", f"{self._node_id} has no leader: {self._cause}")
        elif before != (leader, cluster.term):
            why = f": {self._cause}" if before is not None and self._cause else ""
            if leader == self._node_id:
                self._tell("leader_changed", f"{leader} became the leader in term {cluster.term}{why}")
            self._leader, self._cause = (leader, cluster.term), ""
        self._has_leader = leader is not None

    @staticmethod
    def _why_lost(cluster: Cluster, leader: str) -> str:
        """Returns why the leader was lost, when no log event has explained it.

        If the leader is still connected and did not hand over, a majority must have missed its heartbeats.
        """
        if not cluster.is_connected(leader):
            return f"{leader} was unreachable"
        return f"a majority had not heard {leader} in time"

    def _see_members(self, cluster: Cluster) -> None:
        before, self._members = self._members, cluster.members
        if before and before != self._members and cluster.leader == self._node_id:
            self._tell("members_changed", f"the members are {', '.join(self._members)}; they were {', '.join(before)}")
        for member in self._members:
            is_connected, was_connected = cluster.is_connected(member), self._connected.get(member)
            if is_connected and was_connected is None:
                self.has_new_peer = True
                self.on_event()
            elif is_connected and not was_connected:
                self._tell("member_connected", f"{self._node_id} reaches {member} again")
            elif was_connected and not is_connected:
                self._tell("member_lost", f"{self._node_id} can't reach {member}")
            if is_connected or was_connected:
                self._connected[member] = is_connected

    def _tell(self, event: str, text: str, topic: str = "") -> None:
        self._log(event, text=text)
        self._keep(event, text, topic)

    def _keep(self, event: str, text: str, topic: str = "") -> None:
        at_ms, number = self._clock.wall_ms(), self.events.added_count
        own = new_event(event, text, at_ms=at_ms, node=self._node_id, number=number, topic=topic)
        self.events.add(own)
        self.unsent.append(own)
        self.on_event()

    def _keep_of_entry(self, event: str, text: str, topic: str = "") -> None:
        index, at_ms = self._last_entry()
        self.events.add(new_event(event, text, at_ms=at_ms, node="", number=index, topic=topic))
