"""The parts that replication, voting and the driver share, and how they send frames.

Rules:
- A frame that promises durability (a reply to entries, a vote, a vote request) goes through `promise`. It leaves only
  after a sync of everything written before it. Others go to `network` and leave at once.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from falconq_cluster.clock import Clock
from falconq_cluster.raft.disk_worker import DiskHealth
from falconq_cluster.raft.elections.timer import Election
from falconq_cluster.raft.frames import Frame, Hello, PreVoteReply, Vote
from falconq_cluster.raft.log_time import LogTime
from falconq_cluster.raft.mailbox import Mailbox
from falconq_cluster.raft.membership.logged_disks import LoggedDisks
from falconq_cluster.raft.membership.membership import Membership
from falconq_cluster.raft.pace import Pace
from falconq_cluster.raft.ports import EventLog, Network, Upcalls
from falconq_cluster.raft.progress import Progress

if TYPE_CHECKING:
    from falconq_cluster.raft.journal.journal import Journal, SyncJob
    from falconq_cluster.raft.library import RaftLibrary
    from falconq_cluster.raft.membership.admission import Admission
    from falconq_cluster.raft.replica import Replica
from falconq_cluster.raft.snapshots.freeze import Freeze


@dataclass(frozen=True, slots=True)
class RaftTimes:
    """Limits of the shell; defaults are those of docs/reference/configuration.md."""

    heartbeat_ms: int = 50
    election_timeout_min_ms: int = 300
    election_timeout_max_ms: int = 600
    leader_fallback_ms: int = 1000
    cut_off_wait_ms: int = 350
    sync_stall_ms: int = 800
    lag_ms_max: int = 2000
    flush_entries: int = 50_000
    """The store is flushed when this many entries were applied since the last flush."""
    journal_bytes_max: int = 256 * 1024 * 1024
    """The store is flushed, and the journal cut to the entries still needed, when the journal grows beyond this."""
    journal_keep_entries: int = 10_000
    """Entries kept before the flushed index, for followers that lag a little."""
    snapshot_chunk_bytes: int = 256 * 1024
    uncommitted_entries_max: int = 1024
    """The leader takes no commands while this many entries wait for their commit."""
    step_bytes_max: int = 8 * 1024 * 1024
    send_window_bytes: int = 16 * 1024 * 1024
    """Unacknowledged entries on their way to one follower; well below what a connection may queue."""
    send_frame_bytes: int = 1024 * 1024
    """Entries in one frame, unless one is larger: a follower hears nothing else while a frame arrives."""
    apply_entries_max: int = 128
    """Entries applied in one loop iteration."""
    apply_ms_max: int = 4
    """In one loop iteration no entry is begun after this time: some take as long as a hundred others."""

    @property
    def ask_after_ms(self) -> int:
        """The silence after which a node asks whether it is cut off. The verdict is then as early as an election."""
        return self.election_timeout_min_ms - self.heartbeat_ms

    @property
    def slow_margin_ms(self) -> int:
        """A node is slow if it repeatedly takes this much longer than twice the time of the others (P7)."""
        return self.sync_stall_ms * 3 // 8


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
    request_check: Callable[[], None] = lambda: None
    """Called when there is a reason to check this node's data (P26)."""
    freeze: Freeze = field(default_factory=Freeze)
    counters: RaftCounters = field(default_factory=RaftCounters)
    promises: list[tuple[str, Frame]] = field(default_factory=list)
    mailbox: Mailbox = field(default_factory=Mailbox)
    library: RaftLibrary = field(init=False)
    disk_health: DiskHealth = field(init=False)
    pace: Pace = field(init=False)
    progress: Progress = field(init=False)
    upcalls: Upcalls = field(init=False)
    """The broker; set before the first step."""

    def __post_init__(self) -> None:
        self.disk_health = DiskHealth(stall_ms=self.times.sync_stall_ms, now_ms=self.clock.monotonic_ms)
        self.pace = Pace(self)
        self.progress = Progress(self.clock.monotonic_ns)

    @property
    def others(self) -> tuple[str, ...]:
        """All that belong to the cluster but this node, sorted; not all of them vote."""
        return self.membership.others

    def turn_after(self, leader: str) -> int:
        """How many voters campaign before this node when the leader's connection drops: those named before it."""
        return sum(name < self.node_id for name in self.membership.voters if name != leader)

    def sync_began(self, job: SyncJob) -> list[Callable[[], None]]:
        """The job's steps, which are timed."""
        self.progress.sync_began(job.last_index)
        return self.disk_health.sync_started(job.steps)

    def sync_ended(self) -> None:
        """A sync has succeeded."""
        self.counters.syncs += 1
        self.progress.sync_ended()
        self.disk_health.sync_finished()

    def heard_hello(self, peer: str, hello: Hello) -> None:
        """A connection to the peer began."""
        self.membership.heard_hello(peer, hello)
        self.mailbox.connected(peer, takes_bulletins=hello.takes_bulletins)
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
