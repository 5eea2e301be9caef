"""The stored rows of the whole cluster: its members, tokens and clock. rows.py has the rules for all rows."""

from typing import ClassVar

import msgspec

from falconq_cluster.server.machine.commands.directory import CopiedToken
from falconq_cluster.server.machine.format.rows import Row
from falconq_cluster.server.machine.stored_settings import NO_QUOTAS, Quotas
from falconq_cluster.server.machine.times import DurationMs, ElapsedMs, LogTimeMs
from falconq_cluster.server.machine.versions import FIRST_VERSION

_DOUBTED_MS_MAX = 7 * 86_400_000


class MetaRow(Row, frozen=True):
    """The last log entry that this store has applied."""

    applied_index: int
    applied_term: int
    log_time_ms: LogTimeMs
    digest: bytes
    """Rolling hash over everything written up to the applied index (P18)."""
    elapsed_ms: ElapsedMs
    """The highest elapsed time with which a leader has stamped any applied entry (P11)."""


class MemberChanges(msgspec.Struct, frozen=True, array_like=True):
    """The part of the `ClusterRow` that exists only once members were added or removed in a running cluster."""

    index: int
    """Log index of the latest change."""
    addresses: dict[str, str]
    """The address of each added node. Until it is in `ClusterRow.members`, it is a learner and does not vote."""
    leaving: tuple[str, ...] = ()
    """Nodes that are to be removed."""


class ClusterRow(Row, frozen=True):
    """The cluster's id and members (P5). Every release reads it, also one that is too old for the other rows."""

    written_count: ClassVar[int] = 6
    cluster_id: str
    """It is empty until the cluster has formed. Before that, the row may exist to hold the version of restored data."""
    members: dict[str, str]
    """The id of each member's disk, or "" for a member that has no disk yet."""
    record_index: int
    """Log index of the entry that last changed `members`."""
    retired: tuple[str, ...] = ()
    """Ids of disks that were replaced, the oldest first: they are refused (P4)."""
    origin: str = ""
    """The id of the recovered or restored data from which the cluster was formed. The cluster itself has a new id."""
    version: int = FIRST_VERSION
    """The cluster version, whose formats all members can read (machine/versions.py)."""
    changes: MemberChanges | None = None


class OriginRow(Row, frozen=True):
    """The last applied command of one origin (P9)."""

    epoch: int
    last_sequence: int
    nonce: bytes


class TokenRow(Row, frozen=True):
    """An access token."""

    written_count: ClassVar[int] = 4
    digest: bytes
    """SHA-256 of the token."""
    roles: tuple[str, ...]
    created_ms: LogTimeMs
    expires_ms: LogTimeMs
    """Log time from which on it is refused; 0 for never."""
    quotas: Quotas = NO_QUOTAS
    token_set: str = ""
    """The name of the set of declared tokens to which it belongs, if any. Only shard 0 knows it."""

    @property
    def copied(self) -> CopiedToken:
        return CopiedToken(self.digest, self.roles, self.created_ms, self.expires_ms, self.quotas)


class RevokedRow(Row, frozen=True):
    """Records a revoked secret, with the token that last had it."""

    name: str
    token: CopiedToken
    revoked_ms: ElapsedMs


class DueShift(msgspec.Struct, frozen=True, array_like=True):
    """The progress of moving the due times of delayed messages after log time was set back by `step_ms`."""

    step_ms: DurationMs
    id_index: int
    """Messages with a lower index in their id were delayed before the step."""
    next_key: bytes


class ClockRow(Row, frozen=True):
    """Records when log time was set back or has jumped forward (machine/operations/clock.py)."""

    written_count: ClassVar[int] = 4
    offset_ms: DurationMs = 0
    """The total by which log time was set back. An entry's log time is the leader's timestamp minus this."""
    set_back_ms: LogTimeMs = 0
    """The log time after the last step back, or 0 without one."""
    jumps: tuple[tuple[LogTimeMs, LogTimeMs], ...] = ()
    """The log times before and after each of the last large jumps forward."""
    shift: DueShift | None = None
    set_back_index: int = 0
    """Log time was not set back after the entry with this `Transaction.id_index`.

    It is 0 if log time was never set back, and before cluster version 11.
    """
    ahead_ms: DurationMs | None = None
    """Log time minus elapsed time after the last step back, if that was made in cluster version 11 or later."""
    upgrade_ahead_ms: DurationMs | None = None
    """Log time minus elapsed time when the cluster rose to version 11, if it had delayed messages then."""

    def published_ms(self, stamp_ms: int, now_ms: int) -> int:
        """Returns when a message with this timestamp counts as published.

        A timestamp in the future is from before log time was set back, so the time right after that step replaces it.
        """
        return self.set_back_ms if stamp_ms > now_ms and self.set_back_ms else stamp_ms

    def age_ms(self, stamp_ms: int, now_ms: int) -> int:
        """Returns the age of a message for retention. The time that large forward jumps have skipped does not count."""
        since_ms = self.published_ms(stamp_ms, now_ms)
        age_ms = now_ms - since_ms
        for start_ms, end_ms in self.jumps:
            age_ms -= max(end_ms - max(start_ms, since_ms), 0)
        return age_ms

    def trusted_ms(self, now_ms: int) -> int:
        """Returns the log time minus its recent forward jumps, which may be mistakes that are yet to be undone.

        A jump counts as recent until as much time has passed as it skipped, and for a week at most.
        """
        spans = ((end_ms - start_ms, now_ms - end_ms) for start_ms, end_ms in self.jumps)
        return now_ms - sum(jump_ms for jump_ms, since_ms in spans if since_ms < min(jump_ms, _DOUBTED_MS_MAX))


def unformed(version: int) -> ClusterRow:
    """Returns the cluster record for data of this version, before a cluster has formed with it."""
    return ClusterRow("", {}, 0, version=version)
