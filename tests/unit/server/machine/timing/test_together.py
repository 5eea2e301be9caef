"""What becomes due at one moment: as many messages as there may be cost one entry no more than a few do."""

from random import Random

import pytest

from falconq_cluster.server.machine.commands.append import AppendMany, Part, ReleaseDelayed
from falconq_cluster.server.machine.commands.cluster import Tick
from falconq_cluster.server.machine.commands.codec import AnyOperation
from falconq_cluster.server.machine.commands.deliver import (
    Leased,
    LeasePull,
    LeaseSettled,
    Settle,
    SettleItem,
    SettleKind,
)
from falconq_cluster.server.machine.events import InFlightChanged
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations.leases.pull_and_settle import settle
from falconq_cluster.server.machine.state.leases_in_flight import Phase
from falconq_cluster.server.machine.state.timeline import Timeline
from falconq_cluster.server.machine.stored_settings import Retry, TopicConfig
from falconq_cluster.server.machine.transaction import Transaction
from tests.unit.server.machine.helpers import AT_ONCE, Node
from tests.unit.server.machine.work import calls_of
from tests.unsettled import all_unsettled

LEASE_MS = 1_000


def held(node: Node, count: int) -> None:
    """So many messages in hand, by leases that end at one moment."""
    node.add_topic("t", TopicConfig(in_flight_max=count, retry=AT_ONCE))
    for first in range(0, count, 400):
        record = pack_record(b"x") * min(400, count - first)
        node.command(AppendMany(0, "t", [Part(0, 0, min(400, count - first), record)], may_create=False))
        assert isinstance(node.result(leasing(400)), Leased)


def leasing(count: int) -> LeasePull:
    return LeasePull(0, "t", "c", count, 1 << 20, LEASE_MS, 0, bytes(16), 0)


def late_ack(offset: int = 0) -> Settle:
    return Settle(0, "t", "c", [SettleItem(SettleKind.ACK, 0, offset, bytes(16))])


def test_leases_that_end_at_one_moment_cost_an_entry_the_same_however_many_they_are():
    def cost(count: int) -> int:
        node = Node()
        held(node, count)
        # The operation alone, since the tests look at the whole state after each entry.
        index, now_ms = node.machine.applied_index + 1, node.now_ms + LEASE_MS
        tx = Transaction(node.machine.state, node.store, node.limits, index, now_ms, now_ms)
        return calls_of(lambda: settle(tx, late_ack()))

    assert cost(4_000) <= cost(400) + 50


def test_leases_that_ended_at_one_moment_are_over_all_at_once():
    node = Node()
    held(node, 1_200)
    node.now_ms += LEASE_MS
    applied = node.command(late_ack(1_199))
    (result,) = applied.results
    assert isinstance(result, LeaseSettled)
    assert [code for _, code, _ in result.failed] == ["lease_lost"]
    assert InFlightChanged("t", "c") in applied.events
    in_flight = node.machine.state.topics["t"].consumers["c"].in_flight
    assert [found.phase for found in all_unsettled(node.views, "t", "c")] == [Phase.READY] * 1_200
    in_memory_count = 1_200 - node.limits.retry_moves_max
    assert (in_flight.leased_count, in_flight.ready_count(0), in_flight.next_ms()) == (0, in_memory_count, None)
    given: list[int] = []
    while isinstance(leased := node.result(leasing(400)), Leased) and leased.ranges:
        given += [found.messages.offset for found in leased.ranges]
    assert given == list(range(1_200))


class _Counting:
    """A reader that counts the keys below the due ones that it passes over, as a store does over deleted ones."""

    def __init__(self, node: Node) -> None:
        self._store = node.store
        self.starts: list[bytes] = []

    def __getattr__(self, name: str) -> object:
        return getattr(self._store, name)

    def scan(self, start: bytes, stop: bytes) -> object:
        if start[:1] == keys.DUE:
            self.starts.append(start)
        return self._store.scan(start, stop)


def test_a_ripen_passes_over_nothing_that_an_earlier_one_took(monkeypatch: pytest.MonkeyPatch):
    node = Node(MachineLimits(release_keys_max=5))
    part = Part(0, 0, 1, pack_record(b"x"), 100)
    node.command(AppendMany(0, "t", [part] * 4, may_create=True))
    left = [key for key, _ in node.everything() if key[:1] == keys.DUE]
    reader = _Counting(node)
    monkeypatch.setattr(node.machine, "_reader", reader)
    node.now_ms += 100
    for _ in left:
        node.command(ReleaseDelayed())
    assert reader.starts == [keys.DUE, *left[1:]]
    assert node.machine.state.delays.count == 0
    node.command(AppendMany(0, "t", [part], may_create=True))
    node.now_ms += 100
    node.command(ReleaseDelayed())
    assert node.machine.state.delays.count == 0, "what came later is found"


@pytest.mark.parametrize("seed", range(8))
def test_a_node_that_restarts_between_ends_leases_and_delays_as_the_others_do(seed: int):
    random = Random(seed)
    node, restarted = Node(MachineLimits(release_keys_max=10)), Node(MachineLimits(release_keys_max=10))
    node.add_topic("t", TopicConfig(levels=("low", "high"), retry=Retry(random.choice([0, 50]), 500), deliveries_max=3))
    restarted.apply(node.entries[-1])
    for step in range(120):
        node.now_ms += random.choice([0, 0, 1, 40, 1_000])
        part = Part(0, random.randrange(2), 1, pack_record(b"%d" % step), random.choice([0, 0, 40, 41]))
        items = [
            SettleItem(
                random.choice(list(SettleKind)), 0, random.randrange(step + 1), bytes(16), 40, random.randrange(2)
            )
            for _ in range(4)
        ]
        operations: list[AnyOperation] = [
            AppendMany(0, "t", [part] * random.randrange(1, 4), may_create=False),
            LeasePull(0, "t", "c", random.randrange(1, 5), 1 << 20, 1_000 + random.randrange(3), 0, bytes(16), 6),
            Settle(0, "t", "c", items),
            Tick(),
            ReleaseDelayed(),
        ]
        applied = node.command(random.choice(operations))
        if random.random() < 0.4:
            restarted.reload()
        assert restarted.apply(node.entries[-1]).results == applied.results
        assert restarted.machine.digest == node.machine.digest


def test_a_timeline_counts_what_is_past_and_to_come_as_a_list_of_times_does():
    random, timeline = Random(7), Timeline()
    times: list[int] = []
    for _ in range(3_000):
        if times and random.random() < 0.45:
            at_ms = times.pop(random.randrange(len(times)))
            timeline.remove(at_ms)
        else:
            times.append(timeline.now_ms + random.randrange(-3, 30))
            timeline.add(times[-1])
        if random.random() < 0.2:
            before_ms = timeline.now_ms
            has_any = timeline.advance(before_ms + random.randrange(6))
            assert has_any == any(before_ms < at_ms <= timeline.now_ms for at_ms in times)
        to_come = [at_ms for at_ms in times if at_ms > timeline.now_ms]
        assert (timeline.past_count, timeline.to_come_count) == (len(times) - len(to_come), len(to_come))
        assert timeline.next_ms() == min(to_come, default=None)
        assert timeline.has_after(timeline.now_ms + 5) == any(at_ms > timeline.now_ms + 5 for at_ms in to_come)
