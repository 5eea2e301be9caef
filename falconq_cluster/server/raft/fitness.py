"""The one verdict on whether this node is fit to serve clients (P30).

The probe, the gateway, the broker's waits and the relay all read this verdict, and none has conditions of its own.
It is renewed after each step with a review and at each heartbeat, and the broker hears of every change.
"""

from falconq_cluster.server.raft.contact import Contact
from falconq_cluster.server.raft.core import Core
from falconq_cluster.server.raft.ports import Unfit
from falconq_cluster.server.raft.replication import Replication

REPAIRING = Unfit("the node is repairing its store")
NO_DATA = Unfit("the node does not have the cluster's data yet")
OLD_VERSION = Unfit("the cluster serves once its version has risen, for which all members must run this release")
INSTALLING = Unfit("a snapshot is being installed")
SLOW_DISK = Unfit("the disk is stuck, or much slower than those of the other members: check the disk")
CATCHING_UP = Unfit("the node is catching up with the leader's log")
LAGGING = Unfit("the node lags behind the leader by more than lag_ms_max: check its network and its load")
# In these states there may be no better node, so reads get what this one has.
STARTING = Unfit("no leader is known: an election is under way, or too few members are connected", serves_reads=True)
HUNG_DISK = Unfit("a write to the disk does not finish: check the disk", serves_reads=True)
CUT_OFF = Unfit(
    "no majority of the members answers this node: check them and the network", serves_reads=True, is_cut_off=True
)


class Fitness:
    def __init__(self, core: Core, replication: Replication, contact: Contact) -> None:
        self._core, self._replication, self._contact = core, replication, contact
        self.unfit: Unfit | None = NO_DATA
        self._catch_up_index: int | None = None
        self._has_caught_up = False
        self.is_hung = False
        """Whether a sync was hung at the last heartbeat at which the node had read its sockets."""

    def judge(self, leader: str | None, *, is_installing: bool) -> Unfit | None:
        """Renews the verdict and returns it. `leader` is the live leader."""
        core, pace = self._core, self._core.pace
        unfit = None
        if core.replica.damaged is not None:
            unfit = REPAIRING
        elif is_installing:
            unfit = INSTALLING
        elif not core.replica.machine.cluster_id or not core.membership.self_counts():
            unfit = NO_DATA
        elif not core.membership.versions.is_served:
            unfit = OLD_VERSION
        elif pace.has_slow_disk and leader != core.node_id:
            unfit = SLOW_DISK
        elif self.is_hung:
            unfit = HUNG_DISK
        elif not self._has_caught_up and not self._catches_up():
            unfit = STARTING if leader is None else CATCHING_UP
        elif self._contact.is_cut_off:
            unfit = CUT_OFF
        elif pace.is_lagging:
            unfit = LAGGING
        self.unfit = unfit
        return unfit

    def _catches_up(self) -> bool:
        """Returns whether this process has now applied all that was committed when it first heard a leader.

        A new leader's commit index may be too low until an entry of its own term is committed.
        """
        machine = self._core.replica.machine
        if self._catch_up_index is None:
            if not self._replication.knows_commit:
                return False
            self._catch_up_index = self._replication.known_commit_index
        is_current = machine.applied_term == self._core.library.term
        self._has_caught_up = is_current and machine.applied_index >= self._catch_up_index
        return self._has_caught_up
