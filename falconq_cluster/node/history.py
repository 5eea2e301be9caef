"""The latest events of the cluster, as this node saw them since it started.

Rules:
- An event is one sentence; those about a topic name it, so that only callers who may see the topic are shown it.
- Leaders and connections are looked at, because followers log nothing about them; a change that is undone between two
  looks is missed, unless the term rose.
- The number of events is bounded: the oldest go first.

Must not know: HTTP.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import Protocol, assert_never

from falconq_cluster.broker.upkeep.upkeep import Notable
from falconq_cluster.clock import Clock, Timer
from falconq_cluster.gateway.ports import ClusterEvent
from falconq_cluster.machine.events import ConsumerExpired, TopicDeleted, TopicPurged
from falconq_cluster.raft.ports import EventLog

EVENTS_MAX = 500
PERIOD_MS = 500
SETTLE_MS = 10
"""An election takes longer."""

TEXTS: Mapping[str, str] = {
    "node_started": "{node} started with release {version}",
    "node_stopping": "{node} is stopping",
    "version_raised": "the cluster's version is {version} now: all members can read it",
    "members_recorded": "the disks of all members are on record",
    "snapshot_installed": "{node} took over a snapshot from {source}, up to index {index}",
    "snapshot_given_up": "{node} gave up a snapshot: {reason}",
    "disk_low": "the disk of {node} is low: {free_bytes} bytes are free",
    "disk_has_room": "the disk of {node} has room again: {free_bytes} bytes are free",
    "replicas_differ": "{node} and {peer} differ at index {index}",
}
"""Logged events that are kept -> their sentences."""
CAUSES: Mapping[str, str] = {
    "leader_stepped_down": "{reason}",
    "leadership_transferred": "{leader} handed over",
    "higher_term_adopted": "{peer} had begun a later term",
}
"""Logged shortly before a leader is none -> why."""
CAUSE_MS = 3000
"""A transfer that failed explains no later election."""


class Cluster(Protocol):
    """What the history looks at."""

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
    """Keeps events in memory, from the node's log, from applied entries and from looking at the cluster."""

    def __init__(self, node_id: str, clock: Clock, log: EventLog) -> None:
        self._node_id = node_id
        self._clock = clock
        self._log = log
        self._events: deque[ClusterEvent] = deque(maxlen=EVENTS_MAX)
        self._count = 0
        self._leader: tuple[str, int] | None = None
        """(last leader, its term)."""
        self._cause = ""
        self._cause_ms = 0
        self._has_leader = False
        self._connected: dict[str, bool] = {}
        self._cluster: Cluster | None = None
        self._timer: Timer | None = None

    def latest(self, limit: int, sees: Callable[[str], bool]) -> list[ClusterEvent]:
        """Up to `limit` events, the newest first, without those about topics that `sees` refuses."""
        found = [event for event in reversed(self._events) if event.topic is None or sees(event.topic)]
        return found[:limit]

    def log(self, event: str, **fields: object) -> None:
        """Logs an event, and keeps it if it is one for operators."""
        self._log(event, **fields)
        named = {"node": self._node_id} | fields
        if event in CAUSES:
            self._cause, self._cause_ms = CAUSES[event].format_map(named), self._clock.monotonic_ms()
        elif event == "readiness_changed":
            reasons = fields["reasons"]
            assert isinstance(reasons, list)
            self._keep(
                event, f"{self._node_id} is not ready: {'; '.join(reasons)}" if reasons else f"{self._node_id} is ready"
            )
        elif event in TEXTS:
            self._keep(event, TEXTS[event].format_map(named))

    def applied(self, event: Notable, at_ms: int) -> None:
        """Keeps what an entry of this log time did; a node that starts applies its last entries again."""
        topic = event.topic
        match event:
            case ConsumerExpired():
                text = f"the consumer {event.consumer} of {topic} expired: nobody had used it"
                self._keep("consumer_expired", text, topic, at_ms)
            case TopicDeleted():
                self._keep("topic_deleted", f"the topic {topic} was deleted", topic, at_ms)
            case TopicPurged():
                self._keep("topic_purged", f"all {event.count} messages of {topic} were removed", topic, at_ms)
            case _:
                assert_never(event)

    def watch(self, cluster: Cluster) -> None:
        """Looks at the cluster now, and again and again until `stop`."""
        self._see_members(cluster)
        self._see_leader(cluster)
        self._cluster = cluster
        self._timer = self._clock.call_later(PERIOD_MS, lambda: self.watch(cluster))

    def look_soon(self) -> None:
        """Leadership or a connection has changed; what belongs to the same change is seen with it."""
        cluster, self._cluster = self._cluster, None
        if cluster is not None:
            self.stop()
            self._timer = self._clock.call_later(SETTLE_MS, lambda: self.watch(cluster))

    def stop(self) -> None:
        self._cluster = None
        if self._timer is not None:
            self._timer.cancel()

    def _see_leader(self, cluster: Cluster) -> None:
        leader, before = cluster.leader, self._leader
        if self._has_leader and self._clock.monotonic_ms() - self._cause_ms > CAUSE_MS:
            self._cause = ""
        if before is not None and self._has_leader and leader != before[0] and not self._cause:
            self._cause = self._why_lost(cluster, before[0])
        if leader is None:
            if self._has_leader and before is not None:
                self._keep("leader_lost", f"{before[0]} is not the leader any more: {self._cause}")
        elif before != (leader, cluster.term):
            why = f": {self._cause}" if before is not None and self._cause else ""
            self._keep("leader_changed", f"{leader} is the leader, in term {cluster.term}{why}")
            self._leader, self._cause = (leader, cluster.term), ""
        self._has_leader = leader is not None

    @staticmethod
    def _why_lost(cluster: Cluster, leader: str) -> str:
        """Without a transfer, nodes vote only once a majority has not heard the leader for a while."""
        if not cluster.is_connected(leader):
            return f"{leader} is unreachable"
        return f"a majority had not heard {leader} in time"

    def _see_members(self, cluster: Cluster) -> None:
        for member in cluster.members:
            is_connected = cluster.is_connected(member)
            if is_connected != self._connected.get(member, member == self._node_id):
                name = "member_connected" if is_connected else "member_lost"
                self._keep(name, f"{member} is {'connected' if is_connected else 'unreachable'}")
            self._connected[member] = is_connected

    def _keep(self, event: str, text: str, topic: str | None = None, at_ms: int = 0) -> None:
        self._count += 1
        self._events.append(ClusterEvent(self._count, at_ms or self._clock.wall_ms(), event, text, topic))
