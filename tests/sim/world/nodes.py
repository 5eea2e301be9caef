"""Builds the product's real `Node` on simulated parts.

The node's code runs unchanged. Only the clock, disk, store, network and random numbers that it is given are simulated.
PySyncObj takes time and randomness from module globals, so these are patched for the duration of a run.
"""

import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from unittest.mock import patch

import pysyncobj.syncobj
from msgspec.structs import replace

from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.upkeep.cleanup import ExpirySweep
from falconq_cluster.server.broker.upkeep.retention import RetentionSweep
from falconq_cluster.server.machine.commands.capacity import Capacity
from falconq_cluster.server.machine.operations import topics
from falconq_cluster.server.node.disk.damage import RepairLimits
from falconq_cluster.server.node.disk.data_check import CheckLimits
from falconq_cluster.server.node.disk.disk_space import Space
from falconq_cluster.server.node.node import Node, NodeParts, NodeSettings
from falconq_cluster.server.raft.journal.journal import Journal
from falconq_cluster.server.raft.ports import PeerEvents
from falconq_cluster.server.raft.times import RaftTimes
from falconq_cluster.server.storage.store import StoreDamageError
from tests.costs import STEP_COST_MAX
from tests.sim.models.invariants import Position
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.disk_worker import SimDiskWorker
from tests.sim.world.network import NodeNetwork
from tests.sim.world.store import SimStore
from tests.sim.world.time import Process, Violation, World

DATA_DIR = "/data"
JOURNAL_CACHE_BYTES = 20_000
"""The cache is small, so that entries are read back from the simulated disk."""
DISK_LOW_BYTES = 1 << 30


class RunningNode:
    """A node, with access to its state. Implements `cluster.SimNode` and `invariants.NodeProbe`."""

    __slots__ = ("_library", "node")

    def __init__(self, node: Node) -> None:
        self.node = node
        self._library = node.driver.core.library

    def start(self) -> None:
        self.node.start()

    def leave(self, done: Callable[[], None]) -> None:
        """Transfers leadership, stops the node, and then calls `done`."""

        def stop(_moved: bool) -> None:
            self.node.stop(lambda _error: done())

        self.node.raft.transfer_leadership(stop)

    @property
    def term(self) -> int:
        return self._library.term

    @property
    def leads(self) -> bool:
        return self._library.leads

    @property
    def is_candidate(self) -> bool:
        return self._library.is_candidate

    @property
    def commit_index(self) -> int:
        return self._library.commit_index

    @property
    def applied_index(self) -> int:
        return self.node.replica.machine.applied_index

    @property
    def flushed_index(self) -> int:
        return self.node.replica.flushed_index

    @property
    def digest(self) -> bytes:
        return self.node.replica.machine.digest

    @property
    def journal(self) -> Journal:
        return self.node.journal

    def position(self) -> Position:
        library, journal = self._library, self.node.journal
        last_index = journal.last_index
        return (
            library.term,
            library.leads,
            library.commit_index,
            self.node.replica.machine.applied_index,
            last_index,
            journal.term_at(last_index),
        )

    @property
    def is_serving(self) -> bool:
        return self.node.raft.is_serving


def _capacity(cluster: SimCluster, host: Host) -> Capacity:
    """Returns the node's capacity settings. In some seeds, one node's settings differ from the others'."""
    differs = cluster.profile.has("short_dedupe_windows") and host.name == cluster.profile.nodes[-1]
    return replace(cluster.capacity, dedupe_max=1_000_000) if differs else cluster.capacity


def build_node(cluster: SimCluster, host: Host, process: Process) -> RunningNode:
    """Builds the product's node on this host."""
    world, profile = cluster.world, cluster.profile
    files = cluster.files(host, process)
    networks: list[NodeNetwork] = []

    def make_network(events: Callable[[], PeerEvents], hello: object, check_hello: object) -> NodeNetwork:
        networks.append(NodeNetwork(cluster.network, process, events, hello, check_hello))  # type: ignore[arg-type]
        return networks[0]

    def log(event: str, **fields: object) -> None:
        if event == "version_raised":
            cluster.version = max(cluster.version, int(str(fields["version"])))
        if event == "journal_repaired" and not host.is_damaged:
            raise Violation(f"{host.name} took its intact journal for damaged: {fields['finding']}")
        if fields.pop("exc_info", False):
            fields["traceback"] = traceback.format_exc()
        world.note(host.name, event, " ".join(f"{name}={value}" for name, value in fields.items()))

    def store_failed(error: StoreDamageError) -> None:
        if isinstance(host.node, RunningNode):  # The start reports damage by itself.
            host.node.node.store_failed(error)

    node = Node(
        NodeSettings(
            node_id=host.name,
            members=host.told or host.peers or profile.nodes,
            data_dir=DATA_DIR,
            times=RaftTimes(
                flush_entries=profile.flush_entries,
                copy_entries_min=100,
                # A snapshot transfer pins up to four times this, which must cover all writes during a slow transfer.
                journal_bytes_max=max(16 * profile.segment_bytes, 1 << 20),
                journal_keep_entries=profile.journal_keep_entries,
                snapshot_chunk_bytes=profile.snapshot_chunk_bytes,
                send_window_bytes=profile.send_window_bytes,
                send_frame_bytes=profile.send_window_bytes // 16,
            ),
            broker=BrokerLimits(capacity=_capacity(cluster, host)),
            machine=profile.machine_limits,
            check=CheckLimits(profile.check_interval_ms),
            repair=RepairLimits(store_repair_interval_ms=profile.repair_interval_ms),
            journal_segment_bytes=profile.segment_bytes,
            journal_cache_bytes=JOURNAL_CACHE_BYTES,
            disk_low_bytes=DISK_LOW_BYTES,
            reads_version=host.reads_version,
        ),
        NodeParts(
            clock=process.clock,
            files=files,
            disk=SimDiskWorker(world, process, host.speed),
            background=SimDiskWorker(world, process, host.speed),
            open_store=lambda path: SimStore(process, host.disk, files, path, store_failed),
            rng=Random(world.random.getrandbits(64)),
            make_network=make_network,
            on_fatal=cluster.fatal(host, process),
            log=log,
            disk_space=lambda: Space(host.free_bytes, host.disk_bytes),
        ),
    )
    cluster.network.attach(networks[0])
    return RunningNode(node)


@contextmanager
def controlled_library(world: World) -> Iterator[None]:
    """Makes PySyncObj use the simulation's clock and random numbers."""

    def monotonic_time() -> float:
        process = world.current
        assert process is not None, "PySyncObj was called outside a simulated process"
        return process.library_clock_s()

    module = pysyncobj.syncobj
    saved = module.monotonicTime, module.random
    module.monotonicTime, module.random = monotonic_time, Random(world.random.getrandbits(64))
    try:
        yield
    finally:
        module.monotonicTime, module.random = saved


@contextmanager
def small_limits() -> Iterator[None]:
    """Lowers the minimum of a topic's byte limit, so that a short run can reach the limit."""
    with patch.object(topics, "RETENTION_BYTES_MIN", 1):
        yield


@contextmanager
def bounded_upkeep() -> Iterator[None]:
    """Makes each step of a leader's scans fail if it reads more than the bound. The replay bounds the entries."""

    def bounded(step):
        def checked(sweep, *arguments, **options):
            store = sweep._machine().reader
            before = store.read_count
            result = step(sweep, *arguments, **options)
            if (cost := store.read_count - before) > STEP_COST_MAX:
                raise Violation(f"{step.__qualname__} takes {cost} rows and seeks")
            return result

        return checked

    with ExitStack() as stack:
        for sweep, name in (
            (RetentionSweep, "_scan_topics"),
            (ExpirySweep, "_sweep"),
            (ExpirySweep, "_next_operations"),
        ):
            stack.enter_context(patch.object(sweep, name, bounded(getattr(sweep, name))))
        yield
