"""Changes the cluster's record: its id, its members, and the disk with which each counts toward a majority (P4, P5).

Rules:
- A cluster forms once.
- `CountMember` and `DropMember` are never refused, because Raft uses the changed membership as soon as they are in the
  log, before they are applied.
- A replaced disk never counts again: the record keeps the newest `RETIRED_MAX` ids of such disks, and a command that
  would bring one back changes nothing.
"""

from typing import assert_never

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.cluster import (
    AddMember,
    CountMember,
    DropMember,
    Form,
    MemberOperation,
    RaiseVersion,
    RemoveMember,
    SetDisk,
)
from falconq_cluster.server.machine.events import MembersChanged
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.cluster_rows import ClusterRow, MemberChanges
from falconq_cluster.server.machine.operations.clock import note_upgrade
from falconq_cluster.server.machine.operations.delayed.purges_before_v10 import repair_all
from falconq_cluster.server.machine.operations.retention import note_older_expiring
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import EXACT_DELAYS_VERSION, EXPIRED_GAPS_VERSION, PURGE_REPAIR_VERSION

RETIRED_MAX = 100
"""The record keeps the ids of this many replaced disks, which is enough for one replacement a week for two years. They
add 3.5 KB to the greeting (hello) with which nodes open a connection."""

MEMBERS_MAX = 7
"""Each acknowledgement waits for a majority, so more members cost speed."""


RecordOperation = Form | SetDisk | RaiseVersion | MemberOperation | CountMember | DropMember


def change_record(tx: Transaction, operation: RecordOperation) -> Done | Refused:
    """Applies the operation to the cluster's record. Only `AddMember` and `RemoveMember` can be refused."""
    match operation:
        case Form():
            _form(tx, operation)
        case SetDisk():
            _set_disk(tx, operation)
        case RaiseVersion():
            _raise_version(tx, operation)
        case AddMember():
            return _add(tx, operation)
        case RemoveMember():
            return _remove(tx, operation)
        case CountMember():
            _count(tx, operation)
        case DropMember():
            _drop(tx, operation)
        case _:
            assert_never(operation)
    return Done()


def _form(tx: Transaction, operation: Form) -> None:
    """Forms the cluster, unless it is formed already."""
    if not tx.state.cluster.cluster_id and operation.cluster_id:
        row = tx.state.cluster
        _record(
            tx,
            ClusterRow(operation.cluster_id, dict(operation.members), tx.index, (), operation.origin, row.version),
        )


def _set_disk(tx: Transaction, operation: SetDisk) -> None:
    """Records the member's new disk, and retires its previous disk for good."""
    row = tx.state.cluster
    known = row.members.get(operation.node)
    if known is None or known == operation.disk_id or operation.disk_id in row.retired:
        return
    members = {**row.members, operation.node: operation.disk_id}
    _record(tx, replace(row, members=members, record_index=tx.index, retired=_retired(row, known)))


def _add(tx: Transaction, operation: AddMember) -> Done | Refused:
    """Adds the node as a learner, unless it is a member already. In both cases it gets the given address."""
    row, node = tx.state.cluster, operation.node
    changes = row.changes or MemberChanges(0, {})
    if node in changes.leaving:
        return Refused("already_exists", f"{node} is being removed; add it again once it has left the cluster")
    if changes.addresses.get(node) == operation.address:
        return Done()
    if len(row.members.keys() | changes.addresses.keys() | {node}) > MEMBERS_MAX:
        return Refused("overloaded", f"there are {MEMBERS_MAX} members, which is the maximum; remove one first")
    _change(tx, row, replace(changes, addresses={**changes.addresses, node: operation.address}))
    return Done()


def _remove(tx: Transaction, operation: RemoveMember) -> Done | Refused:
    """Marks the node as leaving, so that the leader drops it."""
    row, node = tx.state.cluster, operation.node
    changes = row.changes or MemberChanges(0, {})
    if node not in row.members and node not in changes.addresses:
        return Refused("member_not_found", f"there is no member {node!r}")
    if node in changes.leaving:
        return Done()
    if not row.members.keys() - {node, *changes.leaving}:
        return Refused("precondition_failed", f"{node} is the last member, and removing it would lose the data")
    _change(tx, row, replace(changes, leaving=(*changes.leaving, node)))
    return Done()


def _count(tx: Transaction, operation: CountMember) -> None:
    """Makes the node a member with this disk."""
    row = tx.state.cluster
    members = {**row.members, operation.node: operation.disk_id}
    _change(tx, replace(row, members=members), row.changes or MemberChanges(0, {}))


def _drop(tx: Transaction, operation: DropMember) -> None:
    """Removes the node from the members and learners, and retires its disk for good."""
    row, node = tx.state.cluster, operation.node
    changes = row.changes or MemberChanges(0, {})
    members = {name: disk_id for name, disk_id in row.members.items() if name != node}
    addresses = {name: address for name, address in changes.addresses.items() if name != node}
    leaving = tuple(name for name in changes.leaving if name != node)
    row = replace(row, members=members, retired=_retired(row, row.members.get(node, "")))
    _change(tx, row, MemberChanges(0, addresses, leaving))


def _retired(row: ClusterRow, disk_id: str) -> tuple[str, ...]:
    return (*row.retired, disk_id)[-RETIRED_MAX:] if disk_id else row.retired


def _change(tx: Transaction, row: ClusterRow, changes: MemberChanges) -> None:
    _record(tx, replace(row, record_index=tx.index, changes=replace(changes, index=tx.index)))


def _raise_version(tx: Transaction, operation: RaiseVersion) -> None:
    """Raises the cluster version by one. A request for any other version changes nothing."""
    row = tx.state.cluster
    if operation.version == row.version + 1:
        _record(tx, replace(row, version=operation.version))
        if operation.version == PURGE_REPAIR_VERSION:
            repair_all(tx)
        if operation.version == EXACT_DELAYS_VERSION:
            note_upgrade(tx)
        if operation.version == EXPIRED_GAPS_VERSION:
            note_older_expiring(tx)


def _record(tx: Transaction, row: ClusterRow) -> None:
    tx.state.cluster = row
    tx.put(keys.CLUSTER, row)
    tx.events.append(MembersChanged())
