"""Replacements that disable the guards of the background check and of a store's repair."""

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

from falconq_cluster.server.node.disk.damage import DamageGuard
from falconq_cluster.server.node.disk.data_check import DataCheck
from falconq_cluster.server.node.node import Node
from falconq_cluster.server.raft.applying import Applying
from falconq_cluster.server.raft.divergence.reaction import DivergenceReaction
from falconq_cluster.server.raft.elections.handover import Handover
from falconq_cluster.server.raft.elections.voting import Voting
from falconq_cluster.server.raft.journal.journal import Journal
from falconq_cluster.server.raft.membership.membership import Membership
from falconq_cluster.server.raft.repair.checkpoints import Checkpoints
from falconq_cluster.server.raft.repair.damaged_store import DamagedStore
from falconq_cluster.server.raft.repair.repair import StoreRepair
from falconq_cluster.server.raft.snapshots.install import SnapshotInstall
from tests.sim.ablations.patches import Patches


def _nothing(*_arguments: object) -> None:
    """Replaces a method that has no result."""


def _as_if_intact(method: Callable[..., Any]) -> Callable[..., Any]:
    def unguarded(self: Any, *arguments: object) -> Any:
        with patch.object(self._core.replica, "damaged", None):
            return method(self, *arguments)

    return unguarded


def never_checks() -> Patches:
    return [(DataCheck, "start", _nothing)]


def trusts_verdicts_on_removed_segments() -> Patches:
    """The second read of an unreadable journal and its repair would hide such verdicts, so they are taken out too."""
    failed = DataCheck._failed

    def fails_at_once(self: DataCheck, part: Any, error: BaseException) -> None:
        self._is_rereading = True
        failed(self, part, error)

    return [
        (Journal, "has_segment", lambda self, number: True),
        (DataCheck, "_failed", fails_at_once),
        (Node, "_journal_damaged", lambda self, error, go_on: self.damage.journal_damaged(error)),
    ]


def blames_a_bug_at_once() -> Patches:
    return [(Node, "_end", lambda self, reason: self._parts.on_fatal(reason))]


def checks_nothing_in_a_dispute() -> Patches:
    return [(DivergenceReaction, "_check_own_data", _nothing)]


def writes_no_checkpoint() -> Patches:
    return [(Checkpoints, "advance", _nothing)]


def ignores_the_note() -> Patches:
    return [(DamageGuard, "read_note", _nothing)]


def repairs_again_and_again() -> Patches:
    return [(DamageGuard, "_obstacle", lambda self, checkpoint: "")]


def applies_without_a_store() -> Patches:
    return [(Applying, "is_behind", property(_as_if_intact(Applying.is_behind.fget)))]


def serves_a_snapshot_without_a_store() -> Patches:
    return [
        (Membership, "is_intact", Membership.counts),
        (SnapshotInstall, "_freeze", _as_if_intact(SnapshotInstall._freeze)),
    ]


def installs_an_older_snapshot() -> Patches:
    guarded = SnapshotInstall.may_install
    return [(SnapshotInstall, "may_install", lambda self, pull: self._core.replica.damaged or guarded(self, pull))]


def never_passes_entries_on() -> Patches:
    return [(Voting, "_note_lagging_candidate", _nothing)]


def campaigns_without_need() -> Patches:
    return [(Voting, "_may_campaign", _as_if_intact(Voting._may_campaign))]


def keeps_leading() -> Patches:
    return [(Handover, "make_way", _as_if_intact(Handover.make_way))]


def deletes_without_a_majority() -> Patches:
    return [(StoreRepair, "_are_others_enough", lambda self: True)]


def deletes_without_a_trial() -> Patches:
    beat = StoreRepair.beat

    def unguarded(self: StoreRepair) -> None:
        if self.needs_room and self._are_others_enough():
            self._core.replica.damaged.has_room = True
            self._core.replica.damaged.delete()
        beat(self)

    return [(StoreRepair, "beat", unguarded)]


def deletes_at_the_start() -> Patches:
    return [(DamagedStore, "measure", lambda self: self.delete())]
