"""Node status: the body of /v1/cluster, the results of the probes, and the requests of operators.

Rules:
- Responses show this node's view at once, even without a leader; what only a leader knows is null elsewhere.
- A request to move leadership ends in a bounded time.
"""

import asyncio
from collections.abc import Callable, Generator

from falconq_cluster import __version__
from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.activity import Activity
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.gateway.ports import ClusterEvent
from falconq_cluster.server.gateway.rendering.cluster_shapes import ReportAnswer
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.cluster import AddMember, RemoveMember, SetClockBack
from falconq_cluster.server.node.monitoring.activity import Sampler
from falconq_cluster.server.node.monitoring.gossip import Bulletins
from falconq_cluster.server.node.monitoring.history import History
from falconq_cluster.server.node.node import Node
from falconq_cluster.server.node.quorum import reasons_to_stay
from falconq_cluster.server.raft.snapshots.backup import write_backup
from falconq_cluster.server.raft.view import NodeView

NOT_LISTENING = (
    "this node does not listen for others: restart it with its own name and address in peers, and with TLS between "
    "nodes or a cluster secret (docs/operate/cluster.md)"
)


class NodeReport:
    """Reports on a node; implements `gateway.ports.NodeStatus`."""

    def __init__(
        self, node: Node, raft_addresses: dict[str, str], history: History, bulletins: Bulletins, sampler: Sampler
    ) -> None:
        """`raft_addresses` is empty if the node does not listen for other members."""
        self._bulletins = bulletins
        self._node = node
        self._sampler = sampler
        self._history = history
        self._raft_addresses = raft_addresses

    @property
    def _raft(self) -> NodeView:
        return self._node.raft

    @property
    def node_id(self) -> str:
        return self._raft.node_id

    @property
    def leader(self) -> str | None:
        return self._raft.leader

    @property
    def applied_index(self) -> int:
        return self._raft.applied_index

    def status(self) -> dict[str, object]:
        """The body of /v1/cluster."""
        raft = self._raft
        own, topic_defaults = self._bulletins.own_report(), self._node.engine.limits.topic_defaults
        return {
            "clusterID": self._node.replica.cluster.cluster_id or None,
            "node": raft.node_id,
            "state": raft.state(),
            "leader": raft.leader,
            "term": raft.term,
            "commitIndex": raft.commit_index,
            "appliedIndex": raft.applied_index,
            "nodes": [self._member(name, own) for name in raft.members],
            "version": __version__,
            "clusterVersion": self._node.replica.cluster.version,
            "awaitedUpgrades": raft.awaited_upgrades(),
            "logTimeAheadMs": raft.log_time_ahead_ms(),
            "startedAt": own.started_at,
            "ready": not own.reasons,
            "reasons": own.reasons,
            "disk": own.disk,
            **({} if topic_defaults is None else {"topicDefaults": topic_defaults.shown}),
        }

    def events(self, limit: int, sees: Callable[[str], bool]) -> list[ClusterEvent]:
        return self._history.events.latest(limit, sees)

    @property
    def events_count(self) -> int:
        return self._history.events.added_count

    def activity(self) -> Activity:
        return self._sampler.latest()

    def quota_refused(self, quota: str) -> None:
        self._history.quota_refused(quota)

    def _member(self, name: str, own: ReportAnswer) -> dict[str, object]:
        raft = self._raft
        is_self = name == raft.node_id
        match_index = raft.match_index(name)
        state = raft.state() if is_self else raft.state_of(name)
        return {
            "id": name,
            "raftAddress": self._raft_addresses.get(name) or raft.raft_address(name) or None,
            "httpAddress": raft.http_address(name) or None,
            "state": state,
            "connected": raft.is_connected(name),
            "version": raft.release_of(name) or None,
            "matchIndex": match_index,
            "lagMs": raft.lag_ms(name),
            "diskLow": raft.has_low_disk(name),
            "leaving": raft.is_leaving(name),
            "report": own if is_self else self._bulletins.report_of(name),
        }

    def ready(self) -> tuple[bool, list[str]]:
        """Whether the node is ready, and the reasons if it is not."""
        reasons = self._node.readiness()
        if reasons and not self._raft_addresses and len(self._raft.members) > 1:
            reasons = [NOT_LISTENING, *reasons]
        return not reasons, reasons

    async def move_leader(self, to: str) -> bool:
        """Moves leadership; returns whether the member leads. Raises: FalconQError (bad_request) for a non-member."""
        members = self._raft.members
        if to not in members:
            known = ", ".join(members)
            raise FalconQError("bad_request", f"{to[:200]!r} is no member: use {known}", details={"field": "to"})
        moved: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._raft.move_leadership(to, lambda leads: None if moved.done() else moved.set_result(leads))
        return await moved

    async def add_member(self, name: str, address: str, *, replaced: str | None, deadline_ms: int) -> None:
        """Proposes to add a member, and then to remove the one that it replaces, if any."""
        if not self._raft_addresses:
            raise FalconQError("precondition_failed", NOT_LISTENING)
        if replaced is not None and replaced not in self._raft.members:
            raise FalconQError("member_not_found", f"there is no member {replaced!r} to replace")
        if replaced is not None and not self._has_members_beside(replaced):
            detail = f"{replaced} is the last member: add {name} first, and remove {replaced} once {name} is a follower"
            raise FalconQError("precondition_failed", detail)
        await self._ask(AddMember(NO_DEADLINE, name, address), deadline_ms)
        if replaced is not None:
            await self.remove_member(replaced, deadline_ms=deadline_ms)

    def _has_members_beside(self, name: str) -> bool:
        """Whether any member would remain without this one. Learners and leaving members don't count."""
        row = self._node.machine.cluster
        return bool(row.members.keys() - {name, *(row.changes.leaving if row.changes else ())})

    async def remove_member(self, name: str, *, deadline_ms: int) -> None:
        await self._ask(RemoveMember(NO_DEADLINE, name), deadline_ms)

    async def reset_clock(self, *, deadline_ms: int) -> None:
        """Sets log time back to the wall clocks of a majority, if it is far ahead of them."""
        machine, ahead_ms = self._node.machine, self._raft.log_time_ahead_ms()
        if ahead_ms is None:
            raise FalconQError("not_ready", "no leader has read the clocks of a majority yet; retry in a moment")
        if ahead_ms:
            await self._ask(SetClockBack(NO_DEADLINE, machine.state.clock.offset_ms + ahead_ms), deadline_ms)

    async def _ask(self, operation: AddMember | RemoveMember | SetClockBack, deadline_ms: int) -> None:
        await AsyncEngine(self._node.engine, asyncio.get_running_loop()).apply(operation, deadline_ms)

    def check_data(self) -> None:
        self._bulletins.request_checks()

    def backup(self) -> tuple[int, Generator[bytes]]:
        """Starts a backup of this node's state; returns (log index, parts), and the caller closes `parts`.

        Raises: FalconQError (not_ready) while the node's state is incomplete.
        """
        reasons = self._raft.readiness()
        if reasons:
            raise FalconQError("not_ready", f"this node can't write a backup: {'; '.join(reasons)}; ask another one")
        parts = write_backup(
            self._node.store.snapshot(),
            node=self.node_id,
            cluster_id=self._node.machine.cluster_id,
            requires_tokens=self._bulletins.requires_tokens(),
        )
        return self._raft.applied_index, parts

    def needed(self) -> list[str]:
        """Explain why this node must not stop; empty if the others can acknowledge writes without it."""
        return reasons_to_stay(self._raft, self._bulletins)

    def live(self) -> bool:
        """Whether the process works: consensus has not stopped."""
        return self._raft.state() != "stopped"
