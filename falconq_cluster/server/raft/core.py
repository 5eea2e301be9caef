"""The parts that replication, voting and the driver share, and how they send frames.

Rules:
- A frame that promises durability (a reply to entries, a vote, a vote request) goes through `promise`. It leaves only
  after a sync of everything written before it. Others go to `network` and leave at once.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from falconq_cluster.server.clock import Clock
from falconq_cluster.server.raft.disk_worker import DiskHealth
from falconq_cluster.server.raft.elections.timer import Election
from falconq_cluster.server.raft.frames import Frame, Hello, PreVoteReply, Vote
from falconq_cluster.server.raft.log_time import LogTime
from falconq_cluster.server.raft.mailbox import Mailbox
from falconq_cluster.server.raft.membership.logged_disks import LoggedDisks
from falconq_cluster.server.raft.membership.membership import Membership
from falconq_cluster.server.raft.pace import Pace
from falconq_cluster.server.raft.ports import EventLog, Network, Upcalls
from falconq_cluster.server.raft.progress import Progress
from falconq_cluster.server.raft.times import RaftTimes
from falconq_cluster.server.stalls import StallDetector

if TYPE_CHECKING:
    from falconq_cluster.server.raft.journal.journal import Journal, SyncJob
    from falconq_cluster.server.raft.library import RaftLibrary
    from falconq_cluster.server.raft.membership.admission import Admission
    from falconq_cluster.server.raft.replica import Replica
from falconq_cluster.server.raft.snapshots.freeze import Freeze


@dataclass(slots=True)
class RaftCounters:
    """Counts since the start; read by telemetry."""

    campaigns: int = 0
    syncs: int = 0
    snapshots_served: int = 0
    snapshots_installed: int = 0
    intake_pauses: int = 0
    """How often the leader stopped taking commands until its store had merged its tables (P12)."""


@dataclass(slots=True)
class Core:
    """The state that replication, voting and the driver share."""

    node_id: str
    times: RaftTimes
    clock: Clock
    rng: random.Random
    network: Network
    """Sends at once: only for frames that promise nothing about this node's disk."""
    membership: Membership
    admission: Admission
    logged_disks: LoggedDisks
    election: Election
    log_time: LogTime
    journal: Journal
    replica: Replica
    log: EventLog
    request_step: Callable[[], None]
    on_change: Callable[[], None] = lambda: None
    """Called when leadership or a connection has changed."""
    on_written: Callable[[int], None] = lambda _size_bytes: None
    """Called with the bytes that a sync has appended to the journal, before they are acknowledged."""
    on_status: Callable[[], None] = lambda: None
    """Called when another member has reported its status, which includes how low its disk is."""
    on_snapshot_grown: Callable[[], None] = lambda: None
    """Called for each chunk of a snapshot that is stored beside an intact store. It may end the process (P27)."""
    request_check: Callable[[], None] = lambda: None
    """Called when there is a reason to check this node's data (P26)."""
    freeze: Freeze = field(default_factory=Freeze)
    counters: RaftCounters = field(default_factory=RaftCounters)
    promises: list[tuple[str, Frame]] = field(default_factory=list)
    mailbox: Mailbox = field(default_factory=Mailbox)
    library: RaftLibrary = field(init=False)
    disk_health: DiskHealth = field(init=False)
    stalls: StallDetector = field(init=False)
    pace: Pace = field(init=False)
    progress: Progress = field(init=False)
    upcalls: Upcalls = field(init=False)
    """The broker; set before the first step."""

    def __post_init__(self) -> None:
        self.disk_health = DiskHealth(
            slow_ms=self.times.slow_margin_ms, stall_ms=self.times.sync_stall_ms, now_ms=self.clock.monotonic_ms
        )
        self.stalls = StallDetector(self.clock)
        self.pace = Pace(
            self.clock,
            self.times,
            self.membership,
            self.disk_health,
            self.stalls,
            lambda: self.replica.machine.applied_index,
        )
        self.progress = Progress(self.clock.monotonic_ns)

    @property
    def others(self) -> tuple[str, ...]:
        """The sorted names of all other nodes in the cluster, including those that don't vote."""
        return self.membership.others

    def turn_after(self, leader: str) -> int:
        """Returns how many voters campaign before this node when the leader disconnects. They go in order of name."""
        return sum(name < self.node_id for name in self.membership.voters if name != leader)

    def sync_began(self, job: SyncJob) -> list[Callable[[], None]]:
        """Records the start of a sync, and returns the job's steps, wrapped so that the sync is timed."""
        self.progress.sync_began(job.last_index)
        return self.disk_health.sync_started(job.steps)

    def sync_ended(self) -> None:
        """A sync has succeeded."""
        self.counters.syncs += 1
        self.progress.sync_ended()
        self.disk_health.sync_finished()
        self.on_written(self.journal.group_bytes)

    def heard_hello(self, peer: str, hello: Hello) -> None:
        """A connection to the peer began."""
        self.membership.heard_hello(peer, hello)
        self.mailbox.connected(peer)
        self.learn_time(hello)

    def learn_time(self, frame: Hello | PreVoteReply | Vote) -> None:
        """Take a member's clock readings: a new leader starts log time at the highest one that it knows (P11)."""
        if not self.library.leads:
            self.log_time.learned(frame.log_time_ms, frame.elapsed_ms, frame.elapsed_term)

    def promise(self, peer: str, frame: Frame) -> None:
        """Send after the next sync: the frame promises that something is on this node's disk."""
        self.promises.append((peer, frame))

    def send_to_others(self, frame: Frame) -> None:
        """Send to every connected member."""
        for peer in self.others:
            if self.network.is_connected(peer):
                self.network.send(peer, frame)
