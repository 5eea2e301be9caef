"""Who counts is what the log says: disks that the log names and no node has applied yet (P4)."""

import pytest

from falconq_cluster.server.machine.commands.cluster import Form, SetDisk, Tick
from falconq_cluster.server.machine.machine import NO_OP
from falconq_cluster.server.raft.membership.logged_disks import LoggedDisks
from falconq_cluster.server.raft.membership.membership import Membership
from falconq_cluster.server.raft.membership.record import MembersRecord
from tests.sim.clients.publishers import DONE
from tests.sim.world.time import Violation
from tests.unit.server.raft.cluster_helpers import Bench, disk, entry, logged
from tests.unit.server.raft.conftest import MakeBench
from tests.unit.server.raft.membership_hand import FORMED, Hand
from tests.unit.server.raft.quiet_cluster import QuietCluster

NEW = "a new disk"


@pytest.fixture
def formed() -> Hand:
    hand = Hand(record=MembersRecord("c", FORMED, 5))
    hand.hear("n2", "d2", hand.record)
    hand.hear("n3", "d3", hand.record)
    return hand


# What the log says.


def test_the_last_entry_that_names_a_member_is_known_until_the_log_drops_it():
    disks = LoggedDisks()
    for index, text in enumerate(
        [NO_OP, entry("x"), logged(Form("c", FORMED)), logged(SetDisk("n2", "b"), SetDisk("n3", "c")), logged(Tick())],
        start=1,
    ):
        disks.appended(index, text)
    disks.appended(6, logged(SetDisk("n2", "d")))
    assert [disks.last_named(name, after=0) for name in FORMED] == [None, "d", "c"]
    assert disks.last_named("n3", after=4) is None
    disks.truncated(6)
    assert disks.last_named("n2", after=0) == "b"
    disks.applied(4)
    assert disks.last_named("n2", after=0) is None


def test_an_entry_that_cannot_be_read_names_no_disk():
    disks = LoggedDisks()
    disks.appended(1, logged(Tick())[:-1] + b"\x63")
    assert disks.last_named("n2", after=0) is None


def test_neither_the_old_nor_the_new_disk_counts_while_the_log_names_another_one(formed: Hand):
    who = formed.membership
    formed.logged.appended(6, logged(SetDisk("n2", NEW)))
    assert not who.counts("n2")
    assert who.counts("n3")
    formed.hear("n2", NEW)
    assert not who.counts("n2")
    formed.record = MembersRecord("c", {**FORMED, "n2": NEW}, 6)
    assert who.counts("n2")


def test_a_node_whose_own_disk_the_log_replaces_neither_votes_nor_asks(formed: Hand):
    formed.logged.appended(6, logged(SetDisk("n1", NEW)))
    who = formed.membership
    assert (who.self_counts(), who.may_campaign(), who.may_vote_for("n2")) == (False, False, False)


def test_a_record_that_was_heard_goes_over_what_the_log_held_before_it(formed: Hand):
    formed.logged.appended(6, logged(SetDisk("n2", NEW)))
    formed.hear("n2", NEW, MembersRecord("c", {**FORMED, "n2": NEW}, 6))
    assert formed.membership.counts("n2")


# On a node.


def test_a_follower_that_holds_the_entry_of_a_new_disk_grants_the_old_one_nothing_also_after_a_restart(bench: Bench):
    bench.append([(logged(SetDisk("n3", NEW)), 3, 2)], term=2, commit=2)
    for _ in range(2):
        membership = bench.driver.core.membership
        assert bench.applied_index == 2
        assert (membership.counts("n3"), membership.counts("n2")) == (False, True)
        bench.restart()
        bench.connect()
    bench.append([(entry("x"), 3, 3)], term=3, commit=2)
    assert bench.driver.core.membership.counts("n3")


def test_an_entry_that_changes_nothing_when_it_is_applied_bars_nobody(bench: Bench):
    bench.append([(logged(SetDisk("n9", NEW)), 3, 2), (logged(SetDisk("n3", disk("n3"))), 4, 2)], term=2, commit=4)
    assert bench.applied_index == 4
    assert bench.driver.core.membership.counts("n3")


# In a cluster.


def former_disk_votes(cluster: QuietCluster) -> bool:
    """Whether what n1 and n2's new disk acknowledged is lost to n3 and n2's former one.

    The third node holds the entry that puts the new disk on record, and was cut off before it could apply it.
    """
    cluster.publish_many(3)
    leader, (changed, third) = cluster.leader, cluster.followers
    sim = cluster.run_.cluster
    sim.crash(changed, restart=False)
    former, changed.is_lossy = changed.disk.root, True
    changed.disk.wipe()
    sim.start(changed)
    disks = cluster.node(leader.name).node.driver.core.logged_disks
    cluster.until(lambda: disks.last_named(changed.name, after=0) is not None, within_ms=20_000)
    index = cluster.node(leader.name).journal.last_index
    cluster.until(lambda: cluster.node(third.name).journal.last_index >= index)
    cluster.network.block(leader.name, third.name)
    cluster.until(lambda: not cluster.node(leader.name).node.driver.core.membership.learners())
    for source, target in ((third, leader), (third, changed), (changed, third)):
        cluster.network.block(source.name, target.name)
    assert cluster.node(third.name).applied_index < index
    cluster.until(lambda: cluster.node(changed.name).is_serving, within_ms=20_000)
    assert cluster.publish(leader).state == DONE
    acknowledged = cluster.run_.invariants.committed.last_index
    for host in (leader, changed):
        sim.crash(host, restart=False)
    changed.disk.root = former
    changed.disk.operations.clear()
    cluster.heal()
    sim.start(changed)
    cluster.run(4000)
    return cluster.node(third.name).leads and acknowledged > cluster.node(third.name).journal.last_index - 2


def test_a_former_disk_makes_no_majority_with_a_member_that_has_the_new_one_in_its_log():
    with QuietCluster.formed() as cluster:
        assert not former_disk_votes(cluster)
        assert cluster.run_.leader() is None


def test_with_the_applied_record_alone_a_former_disk_takes_back_what_was_acknowledged(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(
        Membership, "_has_disk_on_record", lambda _self, record, member, disk_id: record.members.get(member) == disk_id
    )
    with QuietCluster.formed() as cluster, pytest.raises(Violation, match=r"leads term|is cut to|was committed"):
        former_disk_votes(cluster)


# Going on record again and again.


def becomes_learner(bench: Bench, disk_id: str) -> None:
    bench.disconnect("n3")
    bench.connect_as("n3", disk_id=disk_id)
    bench.advance(60)
    bench.ack("n3", bench.last_index)
    bench.advance(10)
    bench.ack("n2", bench.last_index)


def test_a_disk_is_proposed_whenever_record_and_hello_differ_not_once_per_leadership(make_bench: MakeBench):
    bench = make_bench()
    bench.connect()
    bench.lead()
    # A disk that was replaced does not come back, and takes nothing from the one that replaced it.
    for disk_id, recorded in (("b", "b"), ("c", "c"), ("b", "c"), ("c", "c"), ("d", "d")):
        becomes_learner(bench, disk_id)
        assert bench.node.machine.members["n3"] == recorded
        assert bench.driver.core.membership.counts("n3") is (disk_id == recorded)
    assert bench.node.machine.cluster.retired == (disk("n3"), "b", "c")


def test_a_disk_whose_entry_was_lost_with_a_leadership_is_proposed_by_the_next(make_bench: MakeBench):
    bench = make_bench()
    bench.connect("n2")
    bench.connect_as("n3", disk_id="b")
    bench.lead()
    bench.ack("n3", bench.last_index)
    bench.advance(10)
    disks = bench.driver.core.logged_disks
    assert disks.last_named("n3", after=0) == "b"
    bench.append([(NO_OP, 4, 9)], term=9, previous=(3, bench.library.term), commit=3)
    assert disks.last_named("n3", after=0) is None
