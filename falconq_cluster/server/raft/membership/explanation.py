"""Builds the human-readable reasons why the state of the membership keeps a node from serving."""

from falconq_cluster.server.raft.membership.membership import Membership
from falconq_cluster.server.raft.membership.record import MembersRecord


def explain(membership: Membership) -> list[str]:
    """The membership's reasons why this node can't serve yet, each with what to do; empty when it can."""
    reasons = _explain(membership) or _explain_version(membership)
    return reasons and reasons + membership.obstacles.sentences()


def _explain(membership: Membership) -> list[str]:
    record = membership.record()
    missing = [name for name in membership.others if not membership.has_heard(name)]
    if not record.cluster_id:
        if missing:
            silent = [name for name in missing if not membership.obstacles.are_known_of(name)]
            text = f"the cluster is forming and has not heard {', '.join(missing)}"
            return [f"{text}: start {'them' if silent == missing else ', '.join(silent)}" if silent else text]
        if not membership.heard_all_forming():
            return ["the cluster is forming: members bring different recovered data; wipe all but one of them"]
        return ["the cluster is forming: a first leader is being elected"]
    if membership.self_counts():
        return _explain_quorum(membership, record)
    counted = [name for name in membership.others if membership.counts(name)]
    needed = len(membership.voters) // 2 + 1
    node_id = membership.node_id
    if record.is_learner(node_id):
        return [f"{node_id} is a learner: it becomes a member once it has the log"]
    text = f"the disk of {node_id} is not on record: it counts again once {needed} other members confirm it"
    if len(counted) < needed:
        text += f" (connected with a disk on record: {', '.join(counted) or 'none'}; {_way_out()})"
    return [text]


def _explain_version(membership: Membership) -> list[str]:
    versions = membership.versions
    if versions.is_served or not (missing := ", ".join(versions.missing(membership.members))):
        return []
    text = f"the cluster's version must rise from {versions.current} before it serves, which needs every member"
    return [f"{text}: start {missing} with this release, on an empty data directory if its data is lost"]


def _explain_quorum(membership: Membership, record: MembersRecord) -> list[str]:
    counted = 1 + sum(1 for name in membership.others if membership.counts(name))
    count = len(membership.voters)
    needed = count // 2 + 1
    if counted >= needed:
        # A record that was only heard may be lost with its sender, so this node must have applied it.
        is_own = membership.own_record().members.get(membership.node_id) == membership.disk_id
        return [] if is_own else ["this node has not applied the record of the members yet: catching up"]
    disks = {name: ("", membership.disk_of(name)) for name in membership.learners()}
    strangers = [name for name, own in disks.items() if record.members.get(name, "") not in own]
    text = f"only {counted} of {count} members are connected with a disk on record, {needed} are needed"
    if strangers:
        text += f"; {', '.join(strangers)} came back with another disk: {_way_out()}"
    return [text]


def _way_out() -> str:
    return (
        "bring back a member with its data, or stop all nodes and run "
        "'falconq node recover --sole-survivor' on the one that has it"
    )
