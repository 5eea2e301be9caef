"""The log entries that put a disk on record or change the members, applied or not.

Rules:
- The log decides who counts, with which disk, as in Raft's configuration changes: an entry that is not applied here may
  be committed, and later acknowledgements rest on the disk that it names (P4).
- So entries are known as soon as they are in the log, from its recovery on, and forgotten when the log drops them.
"""

from collections.abc import Collection
from typing import NamedTuple

from falconq_cluster.server.machine.commands.cluster import (
    AddMember,
    CountMember,
    DropMember,
    Form,
    RemoveMember,
    SetDisk,
)
from falconq_cluster.server.machine.commands.codec import (
    AnyOperation,
    CommandError,
    decode_command,
    decode_entry,
    encode_entry,
)
from falconq_cluster.server.machine.operations.members import RecordOperation

_COMMAND_AT = len(encode_entry(b"", 0, 0))
_ORIGIN_LENGTH = slice(_COMMAND_AT + 1, _COMMAND_AT + 3)
"""The bytes of a log entry with the length of its origin's name; entries that record a disk have no origin."""


class _Named(NamedTuple):
    at: int
    member: str
    disk_id: str


class _Change(NamedTuple):
    at: int
    operation: Form | CountMember | DropMember


class LoggedDisks:
    """Implements `journal.table.LogWatch`; holds one row per change in the log, of which there are few."""

    def __init__(self) -> None:
        self._named: list[_Named] = []
        """In log order."""
        self._changes: list[_Change] = []
        """Changes of the members, in log order."""
        self.version = 0
        """A counter that increases with each change here, so that callers can invalidate their caches."""

    def appended(self, index: int, entry: bytes) -> None:
        """Note the disks and members that the log's new last entry names."""
        if entry[_ORIGIN_LENGTH] != b"\0\0":
            return
        for operation in _operations_in(entry):
            if isinstance(operation, SetDisk | CountMember):
                self._named.append(_Named(index, operation.node, operation.disk_id))
                self.version += 1
            if isinstance(operation, Form | CountMember | DropMember):
                self._changes.append(_Change(index, operation))
                self.version += 1

    def truncated(self, index: int) -> None:
        """Forget the entries from `index` on."""
        while self._named and self._named[-1].at >= index:
            self._named.pop()
            self.version += 1
        while self._changes and self._changes[-1].at >= index:
            self._changes.pop()
            self.version += 1

    def applied(self, index: int) -> None:
        """Forget the entries up to `index`: the record has them now."""
        self._named = [named for named in self._named if named.at > index]
        self._changes = [change for change in self._changes if change.at > index]
        self.version += 1

    @property
    def has_member_changes(self) -> bool:
        """Whether a log entry that may not be applied yet promotes a learner to a voter, or drops a member."""
        return any(not isinstance(change.operation, Form) for change in self._changes)

    def names_any(self, after: int) -> bool:
        """Whether an entry after this index names a member or a disk."""
        return any(named.at > after for named in self._named) or any(change.at > after for change in self._changes)

    def formed_with(self, after: int) -> Collection[str] | None:
        """The members with which the cluster forms after this index; None when it does not."""
        for change in self._changes:
            if change.at > after and isinstance(change.operation, Form):
                return change.operation.members
        return None

    def members_after(self, after: int, names: Collection[str]) -> set[str]:
        """Returns the members after all log entries, given that `names` were the members at index `after`."""
        members = set(names)
        for change in self._changes:
            if change.at > after and isinstance(change.operation, CountMember):
                members.add(change.operation.node)
            elif change.at > after and isinstance(change.operation, DropMember):
                members.discard(change.operation.node)
        return members

    def counts_since(self, member: str, *, after: int) -> bool:
        """Whether an entry after this index makes the node a member."""
        counted = (change.operation for change in self._changes if change.at > after)
        return any(isinstance(operation, CountMember) and operation.node == member for operation in counted)

    def last_named(self, member: str, *, after: int) -> str | None:
        """The disk in the last entry after index `after` that names the member; None when there is none."""
        for named in reversed(self._named):
            if named.at <= after:
                return None
            if named.member == member:
                return named.disk_id
        return None


def asks_for_other_members(entry: bytes) -> bool:
    """Whether the entry adds or removes a member, now or later."""
    return any(isinstance(operation, AddMember | RemoveMember) for operation in _operations_in(entry))


def changes_record(entry: bytes) -> bool:
    """Whether the entry may change the members, their disks or the cluster's version."""
    return any(isinstance(operation, RecordOperation) for operation in _operations_in(entry))


def _operations_in(entry: bytes) -> list[AnyOperation]:
    try:
        _, _, command = decode_entry(entry)
        return decode_command(command).operations
    except CommandError:
        return []  # Applying the entry reports the error.
