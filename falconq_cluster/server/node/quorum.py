"""Decides whether a node may stop: the other members that can acknowledge a write now must be a connected majority.

A connection proves little, because a member whose disk hangs keeps its connections. So a member counts only if its own
recent report shows that it is ready and keeps up. In doubt it does not count: waiting is cheaper than an outage.
The members that count must also reach each other: those that reach only this node can elect no leader without it.
"""

from itertools import combinations

from falconq_cluster.server.node.monitoring.gossip import REPORT_MS, Bulletins
from falconq_cluster.server.node.probe import ONLY_MEMBER
from falconq_cluster.server.raft.view import NodeView

REPORT_AGE_MS_MAX = 5 * REPORT_MS // 2
"""A member that has missed two reports may be frozen."""


def reasons_to_stay(raft: NodeView, bulletins: Bulletins) -> list[str]:
    """Explain why this node must not stop, and why each missing member does not count; empty if it may stop."""
    others = [name for name in raft.members if name != raft.node_id]
    if not others:
        return [ONLY_MEMBER]
    if raft.is_forming:
        return []
    obstacles = {name: obstacle for name in others if (obstacle := _obstacle(name, raft, bulletins))}
    serving, majority = [name for name in others if name not in obstacles], len(raft.members) // 2 + 1
    if len(serving) >= majority:
        return _missing_links(serving, majority, bulletins)
    left = f"without this node {len(serving)} of {len(raft.members)} members would serve and {majority} are needed"
    return [
        f"{left}; not serving as this node sees it: {', '.join(obstacles) or 'nobody'}",
        *(f"{name} {obstacle}" for name, obstacle in obstacles.items()),
    ]


def _missing_links(serving: list[str], majority: int, bulletins: Bulletins) -> list[str]:
    """Name the missing connections, unless a majority of these members is connected without them."""
    pairs = combinations(serving, 2)
    cut = [pair for pair in pairs if not (bulletins.reaches(*pair) and bulletins.reaches(*reversed(pair)))]
    if any(all(pair not in cut for pair in combinations(group, 2)) for group in combinations(serving, majority)):
        return []
    return [
        f"without this node no {majority} members would be connected to each other",
        *(f"{one} and {other} are not connected" for one, other in cut),
    ]


def _obstacle(member: str, raft: NodeView, bulletins: Bulletins) -> str:
    """Say why the member can't acknowledge a write now; "" if it can."""
    state, report = raft.state_of(member), bulletins.report_of(member)
    if state not in ("leader", "follower"):
        return f"is {'a learner' if state == 'learner' else state}"
    if report is None or report.age_ms > REPORT_AGE_MS_MAX or bulletins.has_reconnected(member):
        return "has not reported its state recently"
    if report.reasons:
        return f"is not ready: {'; '.join(report.reasons)}"
    # A member behind a slow link does not know that it lags.
    if report.applied_index < bulletins.earlier_commit_index:
        return "has not applied entries that were committed several seconds ago"
    # If the cluster already refuses messages for lack of space, a restart must stay possible: it may add the space.
    return "is low on disk space" if raft.has_low_disk(member) and not raft.disks_low() else ""
