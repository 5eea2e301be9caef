"""Replacements that disable the guards of elections, log time and reads."""

from typing import Any

from falconq_cluster.server.broker.delivery.dispatcher import Dispatcher
from falconq_cluster.server.raft.driver import RaftDriver
from falconq_cluster.server.raft.elections.timer import Election
from falconq_cluster.server.raft.elections.voting import Voting
from falconq_cluster.server.raft.fitness import HUNG_DISK, SLOW_DISK, Fitness
from falconq_cluster.server.raft.frames import StaleTerm
from falconq_cluster.server.raft.journal.journal import Journal
from falconq_cluster.server.raft.leadership.leader import LeaderDuties
from falconq_cluster.server.raft.leadership.read_index import Told
from falconq_cluster.server.raft.leadership.wall_clocks import WallClocks
from falconq_cluster.server.raft.log_time import LogTime
from falconq_cluster.server.raft.membership.membership import Membership
from falconq_cluster.server.raft.pace import Pace
from falconq_cluster.server.raft.ports import Unfit
from falconq_cluster.server.raft.view import NodeView
from tests.sim.ablations.patches import Patches


def forgets_its_vote() -> Patches:
    """With L2: a pre-vote lets few candidates meet in one term."""
    initialize = Journal.__init__

    def unguarded(self: Journal, *args: Any) -> None:
        initialize(self, *args)
        self._vote = ""

    return [(Journal, "__init__", unguarded), *no_pre_vote()]


def no_pre_vote() -> Patches:
    return [
        (Election, "hears_live_leader", lambda self: False),
        (Membership, "grants_needed", lambda self: 1 if self.record().cluster_id else len(self.members)),
    ]


def ignores_higher_terms() -> Patches:
    def unguarded(self: Voting, peer: str, frame: StaleTerm) -> None:
        return

    return [(Voting, "stale_term_received", unguarded)]


def judges_disks_alone() -> Patches:
    """As if the other members were always fast, and a slow node never campaigned."""
    judge = Pace.judge

    def unguarded(self: Pace, known_commit_index: int, leader: str | None) -> None:
        judge(self, known_commit_index, leader)
        self.has_slow_disk = self._disk.is_suspect

    return [(Pace, "judge", unguarded), (Voting, "_holds_back", lambda self: self._core.pace.has_slow_disk)]


def keeps_its_clients() -> Patches:
    """Only the probe knows of a stuck disk, and a pull that could not be confirmed waits all the same."""
    judge = Fitness.judge

    def unguarded(self: Fitness, leader: str | None, *, is_installing: bool) -> Unfit | None:
        if judge(self, leader, is_installing=is_installing) in (SLOW_DISK, HUNG_DISK):
            self.unfit = None
        return self.unfit

    return [(Fitness, "judge", unguarded), (Dispatcher, "_confirmed", lambda self, poll, _refusal: self.begin(poll))]


def leaves_log_time_behind() -> Patches:
    def reading(self: NodeView) -> int:
        log_time = self._core.log_time
        return log_time.lead_ms() if self._core.library.leads else log_time.now_ms()

    return [(LogTime, "not_before", lambda *_: None), (NodeView, "log_time_ms", reading)]


def measures_leases_in_log_time() -> Patches:
    return [(LogTime, "elapsed_ms", LogTime.now_ms)]


def trusts_the_leaders_clock() -> Patches:
    return [(WallClocks, "range_ms", lambda self, _voters: (self._clock.wall_ms(),) * 2)]


def ignores_the_clocks_of_peers() -> Patches:
    """This also disables the other guard of P11, which alone would keep every promise."""
    return [(LogTime, "learned", lambda *_: None), *measures_leases_in_log_time()]


def reads_unconfirmed() -> Patches:
    def unguarded(self: LeaderDuties, told: Told) -> None:
        told(self._core.library.commit_index if self._core.library.leads else None)

    return [(LeaderDuties, "ask_read_index", unguarded)]


def ignores_partial_frames() -> Patches:
    return [(RaftDriver, "frame_arriving", lambda _driver, _peer, is_bulk: None)]
