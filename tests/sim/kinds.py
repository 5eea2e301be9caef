"""The table of all kinds of client, fault and cluster, and how a seed draws its profile from it.

Each row is drawn from `Random(f"{seed}/{name}")`, so any two kinds can meet, and a new row does not change which other
rows a seed has. No seed has everything, because faults that always come together hide what each of them finds alone
(swarm testing, Groce et al. 2012). The few pairs that cannot meet are named by `excludes`.

A feature runs in two places. Its `workload` has topics of its own, sends single operations, and has a model that
predicts each result. If the seed has `shared_topics`, the feature is also used there together with all the seed's other
features, through the real broker (clients/shared.py).
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from random import Random

from falconq_cluster.server.machine.versions import LATEST_VERSION, OLDEST_SERVED_VERSION
from tests.sim.clients.admins import TopicAdmin
from tests.sim.clients.batches import DelayedBatches
from tests.sim.clients.busy_queue import BusyQueue
from tests.sim.clients.deduplication import RetryingPublishers, WindowChanges
from tests.sim.clients.failover import Failover
from tests.sim.clients.flows import Flows
from tests.sim.clients.jobs import Jobs
from tests.sim.clients.keyed_batches import KeyedBatches
from tests.sim.clients.logs import Logs
from tests.sim.clients.ordered import OrderedConsumers, StreamConsumers
from tests.sim.clients.pauses import Pauses
from tests.sim.clients.pipelines import Pipelines
from tests.sim.clients.plans import Plans
from tests.sim.clients.poison import Poison
from tests.sim.clients.pollers import Pollers
from tests.sim.clients.producers import Producers
from tests.sim.clients.readers import Readers
from tests.sim.clients.retention import RetentionClients
from tests.sim.clients.schedules import Schedules
from tests.sim.clients.shared import SharedTopics
from tests.sim.clients.sqs import SqsClients
from tests.sim.clients.tenants import Tenants
from tests.sim.clients.timed import TimedClients
from tests.sim.clients.tokens import TokenAdmin
from tests.sim.clients.workers import Workers
from tests.sim.clients.workload import Workload
from tests.sim.faults.releases import UnknownOperations
from tests.sim.profiles import Profile, plain_profile
from tests.sim.room.flows import FullFlows
from tests.sim.room.workload import FullPipeline
from tests.sim.shards.cancellations import Cancellations
from tests.sim.shards.whole_flows import WholeFlows
from tests.sim.shards.workload import ShardClients
from tests.sim.world.disk_speed import DiskSpeed

USUAL = (4000, 25_000)
"""The range of the mean interval of most faults, in milliseconds. A seed divides all of these by 1, 2 or 4."""


@dataclass(frozen=True, slots=True)
class Kind:
    """One row of the table."""

    share: float
    """The probability that a seed draws it."""
    about: str
    workload: type[Workload] | None = None
    interval_ms: tuple[int, int] | None = None
    """For a recurring fault, the range of its mean interval. The nemesis has a method with the row's name."""
    adjust: Callable[[Profile, Random], Profile] | None = None
    """Changes the cluster's settings."""
    needs: tuple[str, ...] = ()
    """The kinds without which it would do nothing. They are added to the seed."""
    among: str = ""
    """If it names a kind, only seeds that draw that one can draw this one, and `share` is of those."""
    excludes: tuple[str, ...] = ()
    """The kinds that it cannot meet. They are removed from the seed."""
    is_setting: bool = False
    """Whether it has its effect merely by being drawn."""


def _five_nodes(profile: Profile, _random: Random) -> Profile:
    return replace(profile, nodes=("n1", "n2", "n3", "n4", "n5"))


def _earlier_release(profile: Profile, random: Random) -> Profile:
    return replace(profile, old_version=random.randrange(OLDEST_SERVED_VERSION, LATEST_VERSION))


def _large_messages(profile: Profile, random: Random) -> Profile:
    """One frame can then take longer than an election timeout."""
    return replace(
        profile,
        bytes_per_s=random.choice((200_000, 1_000_000, 5_000_000)),
        message_bytes_max=random.choice((30_000, 200_000)),
        publishers=2,
        publish_interval_ms=400,
    )


def _slow_snapshots(profile: Profile, _random: Random) -> Profile:
    """No log is retained, so a node that was away needs a snapshot, which small chunks and a slow disk draw out."""
    disk = DiskSpeed(step_us=2000, jitter_us=10_000, slow_share=0.1, slow_us=100_000)
    return replace(profile, flush_entries=5, journal_keep_entries=0, snapshot_chunk_bytes=4000, disk=disk)


def _one_wrong_clock(profile: Profile, random: Random) -> Profile:
    """The run is long enough for log time to fall seconds behind under a leader whose clock is slow."""
    return replace(profile, wrong_clock=random.choice(profile.nodes), chaos_ms=60_000)


def _frequent_checks(profile: Profile, random: Random) -> Profile:
    return replace(profile, check_interval_ms=random.choice((1000, 5000)))


def _narrow_send_window(profile: Profile, _random: Random) -> Profile:
    return replace(profile, send_window_bytes=2048)


KINDS: dict[str, Kind] = {
    # The cluster.
    "five_nodes": Kind(0.2, "five members instead of three", adjust=_five_nodes, is_setting=True),
    "shards": Kind(0.15, "the cluster is shard 0; shards are added, and used over HTTP", ShardClients),
    "cancellations": Kind(
        0.5,
        "HTTP clients disconnect and the nodes cancel their own calls, at any moment",
        Cancellations,
        needs=("shards",),
        among="shards",
    ),
    "whole_flows": Kind(
        0.7,
        "flows hold unique keys, ask, fail and go round in a circle, while their family moves",
        WholeFlows,
        needs=("shards",),
        among="shards",
    ),
    "rolling_upgrade": Kind(
        0.2, "nodes start at an earlier cluster version", interval_ms=(1000, 3000), adjust=_earlier_release
    ),
    "next_release": Kind(
        0.1,
        "nodes get a future release with one more operation",
        UnknownOperations,
        interval_ms=(800, 2500),
        needs=("forwarding",),
    ),
    # Clients and features.
    "shared_topics": Kind(0.8, "all the seed's features are used on the same topics", SharedTopics),
    "leases": Kind(0.3, "scheduling policies, late and lost settlements, dead letters and redrives", Workers),
    "fairness": Kind(0.4, "keys take turns, within a limit for each key", Tenants),
    "key_limits": Kind(0.2, "keys have limits and rates of their own, and a batch counts once", Plans),
    "schedules": Kind(0.2, "leaders run schedules, and a consumer has delivery rates", Schedules),
    "ordering": Kind(0.3, "ordered consumers, which are also moved, paused and expired", OrderedConsumers),
    "streams": Kind(0.15, "event streams break and resume", StreamConsumers),
    "edits": Kind(0.5, "messages are changed and cancelled, on shared topics and on those of `retention`"),
    "delays": Kind(0.3, "delayed messages and atomic batches", DelayedBatches),
    "retention": Kind(0.3, "limits, times to live, purges and expected offsets", RetentionClients),
    "logs": Kind(0.25, "a log keeps what a slow consumer needs, and finished messages make room", Logs),
    "large_state": Kind(0.1, "a work queue fills with thousands of retries and gaps, up to its limit", BusyQueue),
    "sqs": Kind(0.25, "SQS queues, with dead-letter queues and move tasks", SqsClients),
    "tokens": Kind(0.25, "access tokens are created and revoked, and quotas apply", TokenAdmin),
    "deduplication": Kind(0.3, "publishers retry with an idempotency key or a sequence number", RetryingPublishers),
    "short_dedupe_windows": Kind(0.15, "windows end before the retries do", WindowChanges, needs=("deduplication",)),
    "keyed_batches": Kind(0.15, "batches with a key are retried whole and in part", KeyedBatches),
    "forwarding": Kind(0.2, "workers acknowledge and publish in one operation", Pipelines),
    "outcomes": Kind(0.25, "callers ask for the outcomes of jobs that are retried, given up and redriven", Jobs),
    "sick_member": Kind(0.5, "after healing, clients beside a sick member may wait only briefly", Failover),
    "limits": Kind(1.0, "a pipeline is filled to its limits, and all its jobs must end under them", FullPipeline),
    "poison": Kind(0.15, "jobs kill their workers, and must become dead letters without their neighbours", Poison),
    "flows": Kind(0.15, "final jobs wait for steps that fail, are retried or await answers, or are cancelled", Flows),
    "full_flows": Kind(0.15, "flows whose results exceed a limit must end behind the jobs that it refuses", FullFlows),
    "pauses": Kind(0.15, "keys are paused, and unique jobs replace older ones that fail, die and return", Pauses),
    "producers": Kind(0.2, "bursts of publishes are coalesced, retried and cancelled", Producers),
    "long_polls": Kind(0.2, "pulls wait, share operations and are cancelled", Pollers),
    "topic_changes": Kind(0.4, "topics are created, changed and deleted", TopicAdmin),
    "linearizable_reads": Kind(0.3, "reads must show all that was acknowledged", Readers),
    # Faults of processes.
    "crash": Kind(0.6, "a node is killed", interval_ms=USUAL),
    "crash_inside": Kind(0.6, "a node dies between two system calls", interval_ms=USUAL),
    "leader_crash": Kind(0.4, "the leader is killed", interval_ms=USUAL),
    "crash_of_all": Kind(0.25, "all nodes are killed", interval_ms=USUAL),
    "power_loss": Kind(0.4, "a node loses what it has not synced", interval_ms=USUAL),
    "power_loss_of_all": Kind(0.25, "all nodes lose power", interval_ms=USUAL),
    "restart_loop": Kind(0.25, "a node is killed several times in a row", interval_ms=USUAL),
    "pause": Kind(0.4, "a node freezes for up to 4 s", interval_ms=USUAL),
    "long_pause": Kind(0.15, "a node freezes for up to a minute", interval_ms=USUAL),
    "handover": Kind(0.2, "a node shuts down gracefully", interval_ms=USUAL),
    # Faults of the network.
    "partition": Kind(0.4, "a minority is cut off", interval_ms=USUAL),
    "leader_isolated": Kind(0.45, "the leader is cut off", interval_ms=USUAL),
    "one_way": Kind(0.35, "links fail in one direction", interval_ms=USUAL),
    "partial": Kind(0.35, "two nodes lose each other, but not the others", interval_ms=USUAL),
    "cut": Kind(0.4, "a connection is reset", interval_ms=USUAL),
    "stall": Kind(0.3, "a link delivers nothing for a while", interval_ms=USUAL),
    "narrow_link": Kind(0.3, "large messages cross slow links", interval_ms=(3000, 7000), adjust=_large_messages),
    "narrow_send_window": Kind(
        0.4, "a few entries fill the leader's send window", adjust=_narrow_send_window, is_setting=True
    ),
    "flap": Kind(
        0.13, "links flap during snapshots", interval_ms=(1500, 2500), adjust=_slow_snapshots, needs=("wipe",)
    ),
    # Faults of disks.
    "slow_disk": Kind(0.3, "a disk is slow", interval_ms=USUAL),
    "hung_disk": Kind(0.3, "a disk hangs", interval_ms=USUAL),
    "failing_sync": Kind(0.25, "syncs fail", interval_ms=USUAL),
    "full_disk": Kind(0.2, "a disk is full", interval_ms=USUAL),
    "low_disks": Kind(0.25, "all disks are low, so logs give up their finished messages", interval_ms=(4000, 12_000)),
    "wipe": Kind(0.3, "a disk is replaced by an empty one", interval_ms=(3000, 12_000)),
    "bit_flip": Kind(0.2, "a stored bit flips", interval_ms=USUAL),
    "store_damage": Kind(
        0.25, "stores are damaged, on any number of members", interval_ms=(3000, 12_000), adjust=_frequent_checks
    ),
    "former_disk": Kind(0.13, "a replaced disk is put back", interval_ms=(3000, 5000), needs=("wipe",)),
    # Faults of clocks.
    "clock_skew": Kind(0.5, "wall clocks differ by up to two hours", is_setting=True),
    "clock_jump": Kind(0.3, "a wall clock jumps", interval_ms=USUAL),
    "all_clocks_jump": Kind(0.1, "all wall clocks jump forward, by up to a year", interval_ms=(5000, 15_000)),
    # The excluded models need a log time that only rises. The mixed model test sets it back under those features.
    "clock_reset": Kind(
        0.06,
        "all wall clocks are ahead for a while, and an operator sets log time back",
        interval_ms=(5000, 10_000),
        excludes=(
            "shared_topics",
            "retention",
            "delays",
            "fairness",
            "ordering",
            "streams",
            "shards",
            "cancellations",
            "whole_flows",
            "schedules",
            "producers",
        ),
    ),
    "clock_drift": Kind(0.25, "a clock runs up to 3 % fast or slow", interval_ms=USUAL),
    # Its clients measure leases and windows in true time, which holds only while a majority of clocks is right.
    "wrong_clock": Kind(
        0.1,
        "one clock is wrong by hours, and no lease or window may end early",
        TimedClients,
        interval_ms=(10_000, 20_000),
        adjust=_one_wrong_clock,
        needs=("crash_of_all", "leader_crash"),
        excludes=("clock_skew", "clock_jump", "clock_drift"),
    ),
    # Members.
    "new_member": Kind(0.1, "a member is added", interval_ms=(2000, 4000)),
    "member_removed": Kind(0.1, "a member is removed", interval_ms=(3000, 5000), needs=("new_member",)),
    "other_members": Kind(
        0.13, "a node has a wrong member list", interval_ms=(4000, 8000), needs=("partition", "leader_isolated")
    ),
    # Faults that last.
    "lasting_faults": Kind(0.4, "some faults of links and disks last until the cluster is healed"),
    "absent_member": Kind(0.5, "after healing, the others must commit while one member is down"),
    "impaired_member": Kind(0.35, "after healing, the others must commit while one member keeps a fault"),
}


def draw_kinds(seed: int) -> list[str]:
    """Returns the rows that the seed draws."""
    drawn = [name for name, kind in KINDS.items() if Random(f"{seed}/{name}").random() < kind.share]
    return [name for name in drawn if KINDS[name].among in ("", *drawn)]


def draw_profile(seed: int, kinds: Collection[str] | None = None) -> Profile:
    """Returns the seed's profile, with these kinds instead of the drawn ones if they are given."""
    chosen = set(draw_kinds(seed) if kinds is None else kinds)
    chosen |= {needed for name in chosen for needed in KINDS[name].needs}
    chosen -= {excluded for name in chosen for excluded in KINDS[name].excludes}
    random = Random(f"{seed}/cluster")
    profile = replace(plain_profile(random), kinds=tuple(name for name in KINDS if name in chosen))
    intensity = random.choice((1, 2, 4))
    for name in profile.kinds:
        kind, random = KINDS[name], Random(f"{seed}/{name}/settings")
        if kind.interval_ms is not None:
            mean_ms = random.randint(*kind.interval_ms) // (intensity if kind.interval_ms == USUAL else 1)
            profile = replace(profile, faults=profile.faults | {name: mean_ms})
        if kind.adjust is not None:
            profile = kind.adjust(profile, random)
    return profile
