"""Replacements that disable the guards of membership: which nodes and disks count toward a majority."""

from random import Random
from typing import Any
from unittest.mock import patch

from falconq_cluster.server.raft.elections.voting import Voting
from falconq_cluster.server.raft.leadership.leader import LeaderDuties
from falconq_cluster.server.raft.library import Message
from falconq_cluster.server.raft.membership.admission import Admission
from falconq_cluster.server.raft.membership.configuration import Configuration
from falconq_cluster.server.raft.membership.logged_disks import LoggedDisks
from falconq_cluster.server.raft.membership.membership import Membership
from falconq_cluster.server.raft.replication import Replication
from tests.sim.ablations.patches import Patches


def counts_any_disk() -> Patches:
    return [
        (Membership, "counts", lambda self, peer: bool(self.disk_of(peer))),
        (Membership, "self_counts", lambda self: True),
        (Membership, "may_campaign", lambda self: True),
        (Membership, "may_vote_for", lambda self, peer: True),
        (Membership, "grants_needed", lambda self: len(self.members) // 2 + 1),
    ]


def counts_acknowledgements_of_learners() -> Patches:
    return [(Membership, "counts", lambda self, peer: bool(self.disk_of(peer)))]


def forms_with_a_majority() -> Patches:
    return [
        (Membership, "heard_all_forming", lambda self: True),
        (Membership, "grants_needed", lambda self: len(self.members) // 2 + 1),
        (Membership, "disks_to_form_with", lambda self: {
            name: self.disk_id if name == self.node_id else self.disk_of(name) or "away" for name in self.members
        }),
    ]  # fmt: skip


def uses_the_applied_membership() -> Patches:
    return [(LoggedDisks, "last_named", lambda self, member, after: None)]


def accepts_a_wrong_member_list() -> Patches:
    return [
        (Admission, "_objection", lambda self, record: None),
        (Admission, "_of_other_members", lambda self, hello: None),
    ]


def reuses_the_cluster_id() -> Patches:
    form = LeaderDuties._form

    def unguarded(self: LeaderDuties) -> Any:
        with patch.object(self._core, "rng", Random(1)):
            return form(self)

    return [(LeaderDuties, "_form", unguarded)]


def changes_two_members_at_once() -> Patches:
    return [(Configuration, "is_settled", lambda self: True), (Configuration, "has_pending_change", lambda self: False)]


def counts_removed_members() -> Patches:
    ask = Voting.library_asks

    def asks_all(self: Voting, peer: str, message: Message) -> None:
        ask(self, peer, message)
        membership = self._core.membership
        for removed in sorted(set(membership.others) - set(membership.voters)):
            ask(self, removed, message)

    return [
        (Voting, "library_asks", asks_all),
        (Membership, "_list_members", lambda self, voters, newest: self.configuration.settings),
        (Membership, "counts", lambda self, peer: bool(self.disk_of(peer))),
        (Membership, "self_counts", lambda self: True),
        (Admission, "_objection", lambda self, record: None),
        (Admission, "_of_a_replaced_disk", lambda self, hello: None),
    ]


def promotes_lagging_learners() -> Patches:
    return [(Replication, "caught_up_learners", lambda self: self._core.membership.learners())]
