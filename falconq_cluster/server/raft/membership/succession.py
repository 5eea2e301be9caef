"""Succession: the next change of the members that a leader may append (docs/internals/design.md).

Rules:
- Only one change is in progress at a time, and replacing a disk is a change too. So none is appended while an unapplied
  entry names a member or a disk.
- A learner becomes a voter only after it has caught up. Voters are removed only after all learners have joined, because
  these may be their replacements.
- A change never leaves the cluster without a majority that is connected.
- A leader never drops itself.
"""

from collections.abc import Callable, Collection

from falconq_cluster.server.machine.commands.cluster import CountMember, DropMember
from falconq_cluster.server.raft.membership.membership import Membership
from falconq_cluster.server.raft.membership.record import MembersRecord


def next_change(
    membership: Membership, *, caught_up: Collection[str], has_applied: Callable[[str, int], bool]
) -> CountMember | DropMember | None:
    """What the leader is to append now, after the no-op of its term is applied.

    `has_applied(member, index)` says whether the member was heard to have applied the entry.
    """
    record = membership.own_record()
    changes = record.changes
    if changes is None or not membership.configuration.is_settled():
        return None
    voters = set(membership.voters)

    def is_known_to_most(names: set[str]) -> bool:
        return 2 * sum(name == membership.node_id or has_applied(name, changes.index) for name in names) > len(names)

    for name in _joining(record):
        disk_id = membership.disk_of(name)
        # A majority must have applied the addition, so that any node that may have to vote for the new member hears of
        # it.
        is_known = is_known_to_most(voters)
        if name in caught_up and is_known and disk_id not in record.retired and _serves(membership, {*voters, name}):
            return CountMember(name, disk_id)
    for name in changes.leaving:
        is_next = name not in voters or (_may_leave(record) and name != membership.node_id)
        # Being connected is not enough, since a member's disk may hang. A majority of the remaining voters must also
        # have applied the request for removal.
        if is_next and _serves(membership, voters - {name}) and is_known_to_most(voters - {name}):
            return DropMember(name)
    return None


def must_hand_over(membership: Membership) -> bool:
    """Whether this leader is to be removed, and nobody else has to be added or removed first."""
    record = membership.own_record()
    is_leaving = record.changes is not None and membership.node_id in record.changes.leaving
    return is_leaving and _may_leave(record) and membership.configuration.is_settled()


def _joining(record: MembersRecord) -> list[str]:
    """Learners that are to become members."""
    changes = record.changes
    return (
        []
        if changes is None
        else [name for name in changes.addresses if record.is_learner(name) and name not in changes.leaving]
    )


def _may_leave(record: MembersRecord) -> bool:
    """Whether voters may be removed now. They wait while a learner is joining, since it may be their replacement."""
    return not _joining(record)


def _serves(membership: Membership, voters: set[str]) -> bool:
    """Whether a majority of these is connected, each with a disk that counts or will count."""
    joined = voters - set(membership.voters)
    live_count = sum(name == membership.node_id or name in joined or membership.counts(name) for name in voters)
    return 2 * live_count > len(voters)
