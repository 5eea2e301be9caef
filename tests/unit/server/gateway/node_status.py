"""A node's status that is set by hand.

Rules: as in rig.py.
"""

from collections.abc import Callable, Generator, Iterable
from dataclasses import dataclass, field

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.activity import Activity
from falconq_cluster.server.gateway.ports import ClusterEvent
from falconq_cluster.server.machine.versions import LATEST_VERSION

TIME_MS = 1_767_225_600_123


@dataclass
class SetStatus:
    """A node status as a test wants it."""

    node_id: str = "n1"
    leader: str | None = "n2"
    applied_index: int = 7
    reasons: list[str] = field(default_factory=list)
    is_live: bool = True
    why_needed: list[str] = field(default_factory=list)
    backup_parts: Iterable[bytes] = (b"all ", b"of it")
    sample: Activity = field(default_factory=lambda: Activity(TIME_MS))
    takes_over: bool = True
    """Whether a member that shall lead does."""
    asked_for: list[tuple[str | None, ...]] = field(default_factory=list)
    """Members to add, with address and the one that they replace, and members to remove."""
    seen: list[ClusterEvent] = field(
        default_factory=lambda: [
            ClusterEvent(TIME_MS, "", 2, "e2", "topic_deleted", "the topic b was deleted", "b"),
            ClusterEvent(TIME_MS, "n2", 1, "e1", "leader_changed", "n2 became the leader in term 3"),
        ]
    )

    def status(self) -> dict[str, object]:
        return {
            "clusterID": None,
            "node": self.node_id,
            "state": "follower",
            "leader": self.leader,
            "term": 3,
            "commitIndex": self.applied_index,
            "appliedIndex": self.applied_index,
            "nodes": [],
            "version": "0.1.0",
            "clusterVersion": LATEST_VERSION,
            "awaitedUpgrades": [],
            "logTimeAheadMs": 0,
            "startedAt": "2026-01-31T12:00:00.000Z",
            "ready": not self.reasons,
            "reasons": self.reasons,
            "disk": {"freeBytes": 1, "sizeBytes": 2},
        }

    def events(self, limit: int, sees: Callable[[str], bool]) -> list[ClusterEvent]:
        return [event for event in self.seen if not event.topic or sees(event.topic)][:limit]

    @property
    def events_count(self) -> int:
        return len(self.seen)

    def activity(self) -> Activity:
        return self.sample

    def quota_refused(self, quota: str) -> None:
        pass

    def ready(self) -> tuple[bool, list[str]]:
        return not self.reasons, self.reasons

    def backup(self) -> tuple[int, Generator[bytes]]:
        if self.reasons:
            raise FalconQError("not_ready", f"this node can't write a backup: {self.reasons[0]}; ask another one")
        return self.applied_index, (part for part in self.backup_parts)

    async def move_leader(self, to: str) -> bool:
        if to not in ("n1", "n2", "n3"):
            raise FalconQError("bad_request", f"{to!r} is no member: use n1, n2, n3", details={"field": "to"})
        if self.takes_over:
            self.leader = to
        return self.takes_over

    async def add_member(self, name: str, address: str, *, replaced: str | None, deadline_ms: int) -> None:
        del deadline_ms
        self.asked_for.append((name, address, replaced))

    def check_data(self) -> None:
        """This node has no data."""

    async def reset_clock(self, *, deadline_ms: int) -> None:
        del deadline_ms

    async def remove_member(self, name: str, *, deadline_ms: int) -> None:
        del deadline_ms
        if name not in ("n1", "n2", "n3"):
            raise FalconQError("member_not_found", f"there is no member {name!r}")
        self.asked_for.append((name,))

    def live(self) -> bool:
        return self.is_live

    def needed(self) -> list[str]:
        return self.why_needed
