"""A pull or a settlement takes no more work because many jobs run."""

from itertools import count
from statistics import median

import pytest

from falconq_cluster.server.machine.commands.append import AppendManyKept, Part
from falconq_cluster.server.machine.commands.consumers import Ordering
from falconq_cluster.server.machine.commands.deliver import LeasePull, Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.stored_settings import Rate
from tests.costs import MESSAGE_LINES_MAX, STEP_LINES_MAX, lines_run_by
from tests.unit.server.machine.helpers import problems_of
from tests.unit.server.machine.keyed import keyed_node, limit_key, records_of, set_later

RUNNING_COUNT = 3_000
PULL_SIZE = 10
PULL_COUNT = RUNNING_COUNT // PULL_SIZE
LEASE_MS = 600_000
SHAPES = {
    "no keys": {},
    "fair turns": {"fairness": "key"},
    "a limit of jobs": {"limit": RUNNING_COUNT},
    "a limit of batches": {"limit": PULL_COUNT, "batch_size": PULL_SIZE},
    "a key's own limit of batches": {"own_limit": PULL_COUNT, "batch_size": PULL_SIZE},
    "a limit and a rate": {"limit": PULL_COUNT, "batch_size": PULL_SIZE, "key_rate": Rate(1_000_000, 1000, 1_000_000)},
    "ordered keys": {"ordering": Ordering.KEY, "key_count": 1_000},
}


@pytest.fixture
def sound_after_each_entry():
    """Replaces the folder's check after each entry, which looks at every message in flight."""


class BusyQueue:
    """A queue with a backlog and kept outcomes, whose running jobs fill any limit of their key."""

    def __init__(self, key_count=1, own_limit=0, batch_size=None, key_rate=None, **settings):
        self.node = keyed_node(in_flight_max=50_000, per_key=PULL_SIZE if key_count > 1 else 1, **settings)
        self.node.result(set_later(batch_size=batch_size, key_rate=key_rate))
        if own_limit:
            self.node.result(limit_key("k0-", own_limit))
        for start in range(0, RUNNING_COUNT + 1_000, 200):
            names = [f"k{number // PULL_SIZE % key_count}-{number}" for number in range(start, start + 200)]
            part = Part(0, 0, len(names), records_of(names))
            self.node.result(AppendManyKept(0, "t", [part], may_create=False, keeps_ms=[LEASE_MS]))
        self._nonces, self.running = count(), []
        for _ in range(PULL_COUNT):
            self.node.now_ms += 1
            self.pull()
        assert len(self.node.machine.state.topics["t"].consumers["c"].in_flight) == RUNNING_COUNT

    def pull(self):
        nonce = next(self._nonces).to_bytes(16)
        leased = self.node.result(LeasePull(0, "t", "c", PULL_SIZE, 1 << 20, LEASE_MS, 0, nonce, 0))
        ranges = [each.messages for each in leased.ranges]
        if leases := [(each.partition, each.offset + n, nonce) for each in ranges for n in range(each.count)]:
            self.running.append(leases)

    def settle_oldest(self, kind):
        ms = LEASE_MS if kind is SettleKind.EXTEND else 0
        items = [SettleItem(kind, *lease, ms) for lease in self.running.pop(0)]
        assert not self.node.result(Settle(0, "t", "c", items)).failed

    def look_ahead(self):
        """Asks what a node asks before it pulls, at a time when the first leases have ended."""
        first_end_ms = self.node.machine.state.topics["t"].consumers["c"].in_flight.next_ms()
        self.node.views.leasable_count("t", "c", 0, first_end_ms)


@pytest.mark.rule("P12")
@pytest.mark.parametrize("shape", SHAPES)
def test_pulls_and_settlements_keep_their_bound_with_thousands_of_jobs_in_flight(shape):
    queue, lines = BusyQueue(**SHAPES[shape]), {}
    for kind in (SettleKind.ACK, SettleKind.NACK, SettleKind.RELEASE, SettleKind.EXTEND, SettleKind.REJECT):
        steps = {
            kind.name: lambda kind=kind: queue.settle_oldest(kind),
            f"a pull after {kind.name}": queue.pull,
            f"a look after {kind.name}": queue.look_ahead,
        }
        for name, step in [*steps.items()] * 3:
            lines.setdefault(name, []).append(lines_run_by(step))
    # The median leaves out the rare step that builds a heap or a key's counts, which many cheap steps pay for.
    usual = {name: median(counts) for name, counts in lines.items()}
    lines_max = STEP_LINES_MAX + PULL_SIZE * MESSAGE_LINES_MAX
    assert {name: count for name, count in usual.items() if count > lines_max} == {}
    assert problems_of(queue.node) == []
