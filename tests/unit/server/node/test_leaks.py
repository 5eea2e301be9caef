"""A node runs a full collection only on evidence, rarely, and when its pause stops no write."""

import gc
from dataclasses import dataclass, field
from itertools import pairwise

import pytest

from falconq_cluster.server.node.resources.leaks import SLOT_MS, LeakCollector, ThisProcess, Usage
from tests.unit.server.broker.manual_clock import ManualClock

MINUTE_MS = 60_000
INTERVAL_MS = 15 * MINUTE_MS
MIB = 1 << 20
AT_START = Usage(400_000, 80 * MIB)
MANY_OBJECTS = Usage(1_000_000, 100 * MIB)
LARGE_OBJECTS = Usage(1000, 300 * MIB)
NOTHING = Usage(0, 0)


@dataclass
class Group:
    """Members whose leadership moves at once to the next one, unless `refuses_handover` is set."""

    members: tuple[str, ...]
    leader: str | None = "n1"
    is_degraded: bool = False
    refuses_handover: bool = False
    clock: ManualClock = field(default_factory=ManualClock)
    handovers: list[str] = field(default_factory=list)
    collections: list[tuple[str, int]] = field(default_factory=list)

    def __post_init__(self):
        self.nodes = {name: Member(self, name) for name in self.members}

    def run(self, minutes):
        for _ in range(int(minutes * 60)):
            self.clock.now_ms += 1000
            self.clock.run_due()


class Member:
    def __init__(self, group, name):
        self._group, self.node_id, self.members = group, name, group.members
        self.used = self.leaked = NOTHING
        options = {"clock": group.clock, "log": lambda *_, **__: None, "interval_ms": INTERVAL_MS}
        LeakCollector(self, self, is_needed=lambda: group.is_degraded, **options).start()

    @property
    def leader(self):
        return self._group.leader

    @property
    def leads(self):
        return self.leader == self.node_id

    def log_time_ms(self):
        return self._group.clock.monotonic_ms()

    def transfer_leadership(self, done):
        group = self._group
        group.handovers.append(self.node_id)
        if not group.refuses_handover:
            group.leader = self.members[(self.members.index(self.node_id) + 1) % len(self.members)]
        done(not group.refuses_handover)

    def usage(self):
        return Usage(*map(sum, zip(AT_START, self.used, self.leaked, strict=True)))

    def collect(self):
        assert not self.leads or len(self.members) == 1
        self._group.collections.append((self.node_id, self.log_time_ms()))
        count, self.leaked = self.leaked.block_count, NOTHING
        return count


THREE = ("n1", "n2", "n3")


@pytest.mark.parametrize("leak", [MANY_OBJECTS, LARGE_OBJECTS], ids=["many objects", "large objects"])
@pytest.mark.parametrize("members", [("n1",), THREE], ids=["alone", "with followers"])
def test_a_leader_frees_a_leak_and_hands_over_first_if_it_has_followers(members, leak):
    group = Group(members)
    group.run(20)
    group.nodes["n1"].leaked = leak
    group.run(2)
    assert group.nodes["n1"].leaked == NOTHING
    assert group.handovers == ["n1"] * (len(members) > 1)


def test_small_growth_and_bursts_cause_nothing():
    group = Group(THREE)
    for _ in range(30):
        group.nodes["n1"].used = MANY_OBJECTS
        group.run(0.75)
        group.nodes["n1"].used = Usage(300_000, 200 * MIB)
        group.run(1)
    assert (group.handovers, group.collections) == ([], [])


@pytest.mark.parametrize("members", [THREE, (*THREE, "n4", "n5")], ids=["three", "five"])
@pytest.mark.parametrize("leader", THREE)
def test_state_that_grows_on_all_members_costs_one_handover_and_no_two_pause_together(members, leader):
    group = Group(members, leader)
    for node in group.nodes.values():
        node.used = MANY_OBJECTS
    group.run(60)
    names, times_ms = zip(*group.collections, strict=True)
    assert (sorted(names), group.handovers) == (list(members), [leader])
    assert all(later - earlier >= SLOT_MS // 2 for earlier, later in pairwise(times_ms))


@pytest.mark.parametrize("refuses_handover", [False, True], ids=["collections", "failed handovers"])
def test_a_fast_leak_disturbs_the_cluster_once_in_an_interval(refuses_handover):
    group = Group(THREE, refuses_handover=refuses_handover)
    for _ in range(50):
        group.nodes["n1"].leaked = MANY_OBJECTS
        group.run(1)
    assert (len(group.handovers), len(group.collections)) == ((3, 0) if refuses_handover else (1, 3))


@pytest.mark.parametrize("trouble", [{"is_degraded": True}, {"leader": None}], ids=["a member is down", "no leader"])
def test_no_member_pauses_while_the_cluster_needs_it(trouble):
    group = Group(THREE, **trouble)
    for node in group.nodes.values():
        node.leaked = MANY_OBJECTS
    group.run(30)
    assert (group.handovers, group.collections) == ([], [])
    group.is_degraded, group.leader = False, "n1"
    group.run(2)
    assert {node.leaked for node in group.nodes.values()} == {NOTHING}
    assert group.handovers == ["n1"]


def test_the_usage_of_this_process_counts_its_objects():
    gc.collect()  # The garbage of earlier tests would otherwise be freed in between.
    before = ThisProcess().usage()
    kept = [[] for _ in range(100_000)]
    assert ThisProcess().usage().block_count - before.block_count > len(kept) // 2
