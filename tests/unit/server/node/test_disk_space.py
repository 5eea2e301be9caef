"""When a disk counts as nearly full, and what the cluster then refuses."""

import errno

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.topics import Purge, Purged
from falconq_cluster.server.machine.room.rule import Depth
from falconq_cluster.server.node.disk.disk_space import CHECK_MS, DiskWatch, Space
from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft.membership.record import MembersRecord
from tests.unit.server.broker.loopback import append, pull, settled, stored
from tests.unit.server.broker.manual_clock import ManualClock
from tests.unit.server.raft.membership_hand import FORMED, Hand

MIB = 1 << 20


class Disk:
    """A watched disk, whose free space a test sets."""

    def __init__(self, size: int, low_bytes: int) -> None:
        self.free, self.size = size, size
        self.changes: list[Depth] = []
        self.clock = ManualClock()
        self.watch = DiskWatch(
            self.measure,
            low_bytes=low_bytes,
            clock=self.clock,
            log=lambda event, **fields: None,
            changed=self.changes.append,
        )
        self.watch.start()

    def measure(self) -> Space:
        if self.free < 0:
            raise OSError(errno.EIO, "no answer")
        return Space(self.free, self.size)

    def has(self, free: int) -> list[Depth]:
        """All changes so far, once it has this much free space."""
        self.free = free
        self.clock.now_ms += CHECK_MS
        self.clock.run_due()
        return self.changes


def test_a_disk_is_low_below_the_mark_and_until_it_has_a_quarter_more():
    disk = Disk(100_000 * MIB, 1000 * MIB)
    assert disk.has(1000 * MIB) == []
    assert disk.has(999 * MIB) == [Depth.RESERVE]
    assert disk.has(1249 * MIB) == [Depth.RESERVE]
    assert disk.has(1250 * MIB) == [Depth.RESERVE, Depth.WITHIN]


def test_the_upper_half_of_the_mark_is_the_reserve_of_a_disk():
    disk = Disk(100_000 * MIB, 1000 * MIB)
    depths = [disk.has(free * MIB)[-1] for free in (750, 749, 500, 499)]
    assert depths == [Depth.RESERVE, Depth.LAST_RESERVE, Depth.LAST_RESERVE, Depth.BEYOND]


def test_the_mark_of_a_small_disk_is_a_quarter_of_it_and_zero_is_never_reached():
    small = Disk(2000 * MIB, 1000 * MIB)
    assert small.has(500 * MIB) == []
    assert small.has(499 * MIB) == [Depth.RESERVE]
    assert Disk(2000 * MIB, 0).has(0) == []


def test_a_tiny_disk_keeps_room_for_a_merge_of_the_store():
    marks = [Space(0, size * MIB).mark(1000 * MIB) // MIB for size in (64, 128, 192, 256)]
    assert marks == [24, 48, 48, 64]


def test_a_disk_is_measured_before_its_time_once_the_journal_has_written_a_share_of_the_mark():
    disk = Disk(256 * MIB, 1000 * MIB)
    disk.free = 63 * MIB
    disk.watch.note_written(MIB)
    assert disk.changes == []
    disk.watch.note_written(MIB)
    assert disk.changes == [Depth.RESERVE]


def test_a_disk_that_could_not_be_measured_once_is_measured_again():
    disk = Disk(100_000 * MIB, 1000 * MIB)
    with pytest.raises(OSError, match="no answer"):
        disk.has(-1)
    assert disk.has(0) == [Depth.BEYOND]


def test_messages_are_refused_when_those_with_room_are_no_majority():
    hand = Hand(record=MembersRecord("c", FORMED, 5))

    def say(peer: str, *, is_low: bool) -> list[str]:
        status = f.Status("c", False, "", FORMED, 5, 0, False, is_disk_low=is_low)
        hand.membership.heard_status(peer, status)
        return hand.membership.disks_low()

    hand.membership.heard_hello("n2", hello := hand.hello("n2", "d2", hand.record))
    hand.membership.heard_hello("n3", hello)
    assert say("n2", is_low=True) == []
    assert say("n3", is_low=True) == ["n2", "n3"]
    assert say("n2", is_low=False) == []
    hand.membership.disk_depth = Depth.RESERVE
    assert hand.membership.disks_low() == ["n1", "n3"]
    assert hand.membership.status(0).is_disk_low


def test_a_write_may_use_as_much_of_the_reserve_as_a_majority_has_left():
    hand = Hand(record=MembersRecord("c", FORMED, 5))
    for peer, disk, depth in (("n2", "d2", Depth.LAST_RESERVE), ("n3", "d3", Depth.BEYOND)):
        hand.membership.heard_hello(peer, hand.hello(peer, disk, hand.record))
        hand.membership.disk_depth = depth
        hand.membership.heard_status(peer, hand.membership.status(0))
    hand.membership.disk_depth = Depth.RESERVE
    refusing = [hand.membership.disks_low(allowed) for allowed in Depth]
    assert refusing == [["n1", "n2", "n3"], ["n2", "n3"], [], []]


def test_a_member_that_is_gone_has_no_room_for_messages():
    hand = Hand(record=MembersRecord("c", FORMED, 5))
    for peer, disk in (("n2", "d2"), ("n3", "d3")):
        hand.membership.heard_hello(peer, hand.hello(peer, disk, hand.record))
    hand.membership.disk_depth = Depth.RESERVE
    assert hand.membership.disks_low() == []
    hand.membership.lost("n3")
    assert hand.membership.disks_low() == ["n1"], "without n1 there would be no majority"
    hand.membership.disk_depth = Depth.WITHIN
    assert hand.membership.disks_low() == []


def test_a_follower_that_only_refused_takes_messages_again_when_there_is_room():
    cluster = settled("n1", "n2", leader="n1")
    cluster.disks_low = ["n1", "n2"]
    with pytest.raises(FalconQError, match="nearly full"):
        cluster["n2"].submit(append('"0"'))
    cluster.disks_low = []
    cluster.settle()
    cluster["n2"].submit(append('"1"'))
    cluster.settle()
    assert stored(cluster["n2"]) == ['"1"']


def test_messages_that_still_wait_in_a_node_are_refused_when_the_disks_become_low():
    cluster = settled("n1", "n2", leader="n1")
    cluster["n2"].submit(append('"0"'))
    cluster.settle()
    waiting, pulled = cluster["n2"].submit(append('"1"')), cluster["n2"].submit(pull())
    cluster.disks_low = ["n1", "n2"]
    cluster["n2"].engine.disks_changed()
    cluster.settle()
    assert waiting.outcome.result.code.code == "disk_low"  # type: ignore[union-attr]
    assert pulled.outcome.result.ranges  # type: ignore[union-attr]
    assert stored(cluster["n2"]) == ['"0"']


def test_on_full_disks_new_messages_are_refused_and_all_else_goes_on():
    cluster = settled("n1", "n2", leader="n1")
    cluster["n2"].submit(append('"0"'))
    cluster.settle()
    cluster.disks_low = ["n1", "n2"]
    with pytest.raises(FalconQError, match="the disks of n1, n2 are nearly full") as caught:
        cluster["n2"].submit(append('"1"'))
    assert caught.value.code.code == "disk_low"
    pulled = cluster["n2"].submit(pull())
    purged = cluster["n2"].submit(Purge(0, "t"))
    cluster.settle()
    assert pulled.outcome.result.ranges  # type: ignore[union-attr]
    assert isinstance(purged.outcome.result, Purged)
    cluster.disks_low = []
    cluster["n2"].submit(append('"1"'))
