"""Measures key queues with a million messages or keys: one state machine and its store, in this process."""

import statistics
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import islice

from bench.servers import anonymous_bytes
from bench.tables import markdown
from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.commands.cluster import Form, RaiseVersion
from falconq_cluster.server.machine.commands.codec import AnyOperation, Command, Result, encode_command, encode_entry
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, Expire, Ordering, SetConsumer
from falconq_cluster.server.machine.commands.deliver import AckRanges, Leased, LeasePull, LeaseRange
from falconq_cluster.server.machine.commands.topics import SetFairTopic
from falconq_cluster.server.machine.delivery.key_index import has_index_work
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.stored_settings import TopicSettings
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.storage.leveldb import LevelStore

MILLION, BATCH, PULLS, TURNS = 1_000_000, 500, 300, 7
BODY, NONCE = b'"' + b"x" * 62 + b'"', bytes(16)


class Node:
    """Applies entries as a node does, and records the CPU time of each."""

    def __init__(self, store: LevelStore) -> None:
        self._store, self._machine = store, Machine.load(store)
        self.entry_ms: list[float] = []
        self.apply(Form("c", {"n": "d"}), *map(RaiseVersion, range(2, LATEST_VERSION + 1)))

    def apply(self, *operations: AnyOperation) -> Result:
        index = self._machine.applied_index + 1
        entry = encode_entry(encode_command(Command("", 0, 0, list(operations))), index, index)
        began = time.thread_time()
        applied = self._machine.apply(index, 1, entry)
        self._store.write(applied.changes)
        self.entry_ms.append(1000 * (time.thread_time() - began))
        return applied.results[-1]

    def configure(self, fairness: str, ordering: Ordering = Ordering.NONE) -> None:
        topic = SetFairTopic(0, "t", 0, is_change=False, given=TopicSettings(), fairness=fairness)
        self.apply(topic, SetConsumer(0, "t", "c", ConsumerSettings(ordering=ordering)))

    def publish(self, keys: Iterable[str]) -> None:
        left = iter(keys)
        while records := [pack_record(BODY, key) for key in islice(left, BATCH)]:
            self.apply(Append(0, "t", 0, 0, len(records), b"".join(records), may_create=False))

    def catch_up(self) -> int:
        """Does what the leader proposes; returns the number of entries."""
        state, count = self._machine.state, 0
        while has_index_work(state, state.topics["t"], state.topics["t"].consumers["c"]):
            self.apply(Expire([("t", "c")], []))
            count += 1
        return count

    def work(self, count: int) -> list[str | None]:
        """Pulls, reads and acknowledges messages; returns their keys."""
        leased = self.apply(LeasePull(0, "t", "c", count, 1 << 20, 0, 0, NONCE, 0))
        assert isinstance(leased, Leased)
        ranges = [each.messages for each in leased.ranges]
        keys = [message.key for message in Views(self._machine, self._store).read_ranges("t", ranges)]
        self.apply(
            AckRanges(0, "t", "c", [LeaseRange(each.partition, each.offset, each.count, NONCE) for each in ranges])
        )
        return keys


@contextmanager
def machine_node() -> Iterator[Node]:
    with tempfile.TemporaryDirectory() as directory:
        store = LevelStore.open(directory)
        try:
            yield Node(store)
        finally:
            store.discard()


def floods() -> Iterator[str]:
    rows = []
    cases = {
        "fair": ("key", "key", Ordering.NONE),
        "ordered": ("none", "none", Ordering.KEY),
        "fair, switched on afterwards": ("none", "key", Ordering.NONE),
    }
    for title, (before, after, ordering) in cases.items():
        with machine_node() as node:
            node.configure(before, ordering)
            node.publish("flood" for _ in range(MILLION))
            node.configure(after, ordering)
            entry_count = node.catch_up()
            node.publish(["quiet"])
            position = next(number for number in range(1, 1000) if node.work(1) == ["quiet"])
            rows.append((title, position, entry_count, f"{max(node.entry_ms):.1f}"))
    heading = ("behind a million of one key", "another key is delivery", "entries to catch up", "longest entry, ms")
    yield markdown(heading, rows)


def private_mb(pid: int | None = None) -> float:
    return anonymous_bytes(pid) / 10**6


def pull_us(node: Node, count: int) -> float:
    began = time.thread_time()
    delivered_count = sum(len(node.work(count)) for _ in range(PULLS))
    return 1e6 * (time.thread_time() - began) / delivered_count


def many_keys() -> Iterator[str]:
    pulls = ("pull 1, µs", "pull 10, µs per message")
    heading = ("keys", "added memory, MB", "added objects", "entry p99, max, ms", *pulls)
    with ExitStack() as stack:
        nodes, rows = [], []
        for key_count in (100, 100_000, MILLION):
            before = private_mb(), sys.getallocatedblocks()
            node = stack.enter_context(machine_node())
            node.configure("key")
            node.publish(f"tenant-{number % key_count}" for number in range(max(key_count, 200_000)))
            node.catch_up()
            entry_ms = f"{statistics.quantiles(node.entry_ms, n=100)[-1]:.0f}, {max(node.entry_ms):.0f}"
            node.entry_ms.clear()
            added = f"{private_mb() - before[0]:.0f}", f"{sys.getallocatedblocks() - before[1]:,}"
            rows.append([f"{key_count:,}", *added, entry_ms])
            nodes.append(node)
        turns = [[(pull_us(node, 1), pull_us(node, 10)) for node in nodes] for _ in range(TURNS)]
        for row, costs in zip(rows, zip(*turns, strict=True), strict=True):
            row.extend(f"{statistics.median(side):.0f}" for side in zip(*costs, strict=True))
    yield markdown(heading, rows, texts=0)
