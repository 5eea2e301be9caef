"""Replacements that disable the guards of the log, of snapshots and of commands."""

from typing import Any

from msgspec.structs import replace

from falconq_cluster.server.broker.proposals.queue import ProposalQueue
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.raft import guards
from falconq_cluster.server.raft.frames import AppendEntries, AppendReply, SnapshotOffer
from falconq_cluster.server.raft.replication import Replication
from falconq_cluster.server.raft.snapshots.install import SnapshotInstall
from tests.sim.ablations.patches import Patches


def commits_unmatched_entries() -> Patches:
    strip, offered = guards.strip_matching, SnapshotInstall._offered

    def unguarded(frame: AppendEntries, log: guards.LogView) -> guards.StrippedAppend:
        stripped = strip(frame, log)
        verified_index = max(stripped.verified_index, log.last_index)
        return replace(stripped, verified_index=verified_index) if stripped.joins else stripped

    def with_commit(self: SnapshotInstall, peer: str, frame: SnapshotOffer) -> None:
        offered(self, peer, frame)
        library, journal = self._core.library, self._core.journal
        library.commit_index = max(library.commit_index, min(frame.index, journal.synced_index))

    return [(guards, "strip_matching", unguarded), (SnapshotInstall, "_offered", with_commit)]


def truncates_matching_entries() -> Patches:
    """With L1: only a leader that rewinds sends entries again."""
    strip, received = guards.strip_matching, Replication.reply_received

    def unguarded(frame: AppendEntries, log: guards.LogView) -> guards.StrippedAppend:
        stripped = strip(frame, log)
        if not stripped.joins or log.term_at(frame.previous_index) != frame.previous_term:
            return stripped
        return replace(
            stripped,
            previous_index=frame.previous_index,
            previous_term=frame.previous_term,
            entries=list(frame.entries),
        )

    def rewind(self: Replication, peer: str, frame: AppendReply) -> None:
        received(self, peer, frame)
        if self._core.library.leads and frame.success:
            self._core.library.set_next_index(peer, frame.next_index)

    return [(guards, "strip_matching", unguarded), (Replication, "reply_received", rewind)]


def installs_stale_snapshots() -> Patches:
    return [(SnapshotInstall, "may_install", lambda self, pull: not self._core.library.leads)]


def applies_duplicate_commands() -> Patches:
    is_next = Machine._is_next

    def unguarded(self: Machine, tx: Any, command: Any) -> bool:
        origin = self._state.origins.get(command.origin)
        if origin is not None and origin.epoch == command.epoch and command.sequence <= origin.last_sequence:
            return True
        return is_next(self, tx, command)

    def accept(self: ProposalQueue, origin: str, epoch: int, sequence: int, command: bytes) -> None:
        if self._origin(origin, epoch) is not None:
            self._queue.append(command)

    return [(Machine, "_is_next", unguarded), (ProposalQueue, "offer", accept)]
