"""The profile of a run: its kinds of client and fault, and the speeds and sizes of its cluster.

`kinds.py` draws a profile from a seed. Stories and kept seeds name theirs.
"""

from dataclasses import dataclass
from random import Random

from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.raft.times import RaftTimes
from tests.sim.world.disk_speed import DiskSpeed
from tests.sim.world.network import Link
from tests.sim.world.time import US_PER_MS


@dataclass(frozen=True, slots=True)
class Profile:
    """Everything about a run that is decided before it starts."""

    nodes: tuple[str, ...]
    chaos_ms: int
    """How long faults are injected."""
    faults: dict[str, int]
    """The mean interval of each recurring fault, in milliseconds."""
    latency_us: int
    jitter_us: int
    slow_frames_share: float
    bytes_per_s: int
    disk: DiskSpeed
    publish_interval_ms: int
    """The mean pause of a publisher between two requests."""
    publishers: int
    consumers: int
    message_bytes_max: int
    flush_entries: int
    journal_keep_entries: int
    segment_bytes: int
    snapshot_chunk_bytes: int
    kinds: tuple[str, ...] = ()
    """The names of the run's rows in `kinds.KINDS`."""
    wrong_clock: str = ""
    """The one node whose wall clock may be wrong by hours."""
    send_window_bytes: int = RaftTimes().send_window_bytes
    old_version: int = LATEST_VERSION
    """The latest cluster version that the nodes' first release can read."""
    repair_interval_ms: int = 0
    """By default a store is repaired however often it is damaged."""
    check_interval_ms: int = 0
    """By default stores are checked only on request."""

    @property
    def machine_limits(self) -> MachineLimits:
        """With few keys, deleting a small topic takes several entries, and the leader can change between them."""
        return MachineLimits() if self.has("large_state") else MachineLimits(trim_keys_max=5)

    def has(self, kind: str) -> bool:
        return kind in self.kinds

    def make_link(self, random: Random) -> Link:
        """Returns a network link. One in four has three times the latency."""
        scale = random.choice((1, 1, 1, 3))
        return Link(
            self.latency_us * scale, self.jitter_us * scale, self.bytes_per_s, slow_share=self.slow_frames_share
        )


QUIET = Profile(
    nodes=("n1", "n2", "n3"),
    chaos_ms=0,
    faults={},
    latency_us=500,
    jitter_us=300,
    slow_frames_share=0.0,
    bytes_per_s=10_000_000,
    disk=DiskSpeed(),
    publish_interval_ms=100,
    publishers=0,
    consumers=0,
    message_bytes_max=100,
    flush_entries=20,
    journal_keep_entries=0,
    segment_bytes=4096,
    snapshot_chunk_bytes=4000,
)
"""Three fast nodes without clients or faults."""


def plain_profile(random: Random) -> Profile:
    """Draws the speeds and sizes of three nodes without faults, which have only basic publishers and consumers."""
    return Profile(
        nodes=("n1", "n2", "n3"),
        chaos_ms=random.choice((15_000, 25_000, 40_000)),
        faults={},
        latency_us=random.choice((100, 300, 1000, 5000, 20_000)),
        jitter_us=random.choice((100, 1000, 5000, 30_000)),
        slow_frames_share=random.choice((0.0, 0.0, 0.01, 0.05)),
        bytes_per_s=random.choice((1, 10, 100)) * 1_000_000,
        disk=DiskSpeed(
            step_us=random.choice((50, 300, 2000)),
            jitter_us=random.choice((100, 1500, 10_000)),
            slow_share=random.choice((0.0, 0.01, 0.1)),
            slow_us=random.choice((20, 100, 600)) * US_PER_MS,
        ),
        publish_interval_ms=random.choice((50, 150, 400)),
        publishers=random.choice((2, 4, 6)),
        consumers=random.choice((1, 2, 3)),
        message_bytes_max=random.choice((40, 300, 3000)),
        flush_entries=random.choice((5, 20, 100, 1000)),
        journal_keep_entries=random.choice((0, 5, 20, 200)),
        segment_bytes=random.choice((4, 16, 64)) * 1024,
        snapshot_chunk_bytes=random.choice((16_000, 60_000, 250_000)),
    )
