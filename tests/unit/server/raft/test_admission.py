"""Who may connect, and which node has no place in the cluster (P4, P5)."""

import msgspec
import pytest

from falconq_cluster.common.errors import ConfigurationError, StopProcess
from falconq_cluster.server.machine.commands.cluster import SetDisk
from falconq_cluster.server.machine.commands.codec import Command, encode_command, encode_entry
from falconq_cluster.server.machine.format.cluster_rows import MemberChanges
from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft.membership.admission import RIVAL_LOG_MS, TAKEOVERS_MAX, Admission
from falconq_cluster.server.raft.membership.record import MembersRecord
from tests.memory_store import MemoryStore
from tests.sim.world.time import Violation
from tests.unit.server.raft.cluster_helpers import CLUSTER, Bench, disk
from tests.unit.server.raft.conftest import MakeBench
from tests.unit.server.raft.membership_hand import FORMED, Hand
from tests.unit.server.raft.quiet_cluster import QuietCluster

FIVE = {**FORMED, "n4": "d4", "n5": "d5"}


@pytest.fixture
def forming() -> Hand:
    return Hand()


@pytest.fixture
def formed() -> Hand:
    return Hand(record=MembersRecord("c", FORMED, 5))


def refusal(hand: Hand, hello: f.Hello) -> str:
    """Of a peer; this node goes on."""
    reason = hand.admission.check_hello(hello)
    assert not hand.stops
    return reason or ""


def stop(hand: Hand, hello: f.Hello) -> str:
    """Of this node, for the hello that it hears."""
    assert hand.admission.check_hello(hello)
    (reason,) = hand.stops
    assert reason.exit_code == 78
    return reason.reason


def test_a_connection_names_its_shard_and_one_of_another_shard_is_refused(formed: Hand):
    first = formed.hello("n2", "d2")
    assert refusal(formed, first) == ""
    formed.membership.shard = "shard-1"
    assert "for the shard 'shard-0', and this is 'shard-1'" in refusal(formed, first)
    sent = f.decode_frame(f.encode_frame(formed.membership.hello(0)))
    assert isinstance(sent, f.Hello)
    assert refusal(formed, msgspec.structs.replace(first, shard=sent.shard)) == ""


def test_a_node_that_was_left_out_of_an_offline_change_stops_also_after_online_changes():
    changes = MemberChanges(7, {})
    hand = Hand(members=tuple(FIVE), record=MembersRecord("c", FORMED, 7, changes=changes))
    grown_online = MembersRecord("c", FIVE, 9, changes=MemberChanges(9, {}))
    assert refusal(hand, hand.hello("n2", "d2", grown_online)) == ""
    reason = stop(hand, hand.hello("n2", "d2", MembersRecord("c", FIVE, 7, changes=changes)))
    assert "falconq node reconfigure --members n1,n2,n3,n4,n5" in reason


@pytest.mark.parametrize("then", [{"n2": "d2", "n3": "d3", "n4": "d4"}, {**FORMED, "n1": "lost"}], ids=["node", "disk"])
def test_a_new_node_or_disk_that_loses_its_peers_before_it_has_applied_a_change_goes_on(then: dict[str, str]):
    hand = Hand(members=("n1", "n2", "n5"), record=MembersRecord("c", then, 3))
    hand.admission.check_self()
    hand.record = MembersRecord("c", FORMED, 9)
    with pytest.raises(StopProcess, match="this start names the members"):
        hand.admission.check_self()


def test_a_new_disk_that_stopped_before_it_learnt_of_a_change_starts_with_the_present_members(make_bench: MakeBench):
    bench = make_bench(is_on_record=False)
    bench.driver.is_stopped = True
    store = bench.node.replica.store
    assert isinstance(store, MemoryStore)
    bench.form_store(store)
    bench.members = ("n1", "n2", "n4")
    bench.restart()
    assert sorted(bench.node.machine.members) == ["n1", "n2", "n3"]
    assert not bench.fatal


@pytest.mark.parametrize("is_dialled", [False, True])
def test_an_empty_node_that_listens_alone_forms_only_if_no_member_of_its_cluster_dials_it(
    make_bench: MakeBench, *, is_dialled: bool
):
    bench = make_bench(is_formed=False)
    bench.members, bench.alone_wait_ms = ("n1",), 3000
    bench.restart()
    for _ in range(bench.alone_wait_ms // 100 - 1):
        bench.advance(100)
    assert (bench.library.leads, bench.last_index <= 1) == (False, True)
    if is_dialled:
        grown = MembersRecord("c", FORMED, 7, changes=MemberChanges(7, {"n2": "there:2", "n3": "there:3"}))
        hello = Hand().hello("n2", "d2", grown)
        assert bench.check_hello(hello) is None
        bench.driver.core.membership.heard_hello("n2", hello)
    for _ in range(20):
        bench.advance(100)
    assert bool(bench.node.machine.cluster_id) is not is_dialled


# Releases.


def test_a_release_that_cannot_read_the_clusters_version_is_refused_by_the_others_and_stops_itself():
    ahead = Hand(record=MembersRecord("c", FORMED, 5), version=15, reads_version=15)
    for reads in (13, 14):
        old = msgspec.structs.replace(ahead.hello("n2", "d2"), release="0.0.9", reads_version=reads, cluster_version=13)
        assert f"release 0.0.9 on n2 reads up to {reads}" in refusal(ahead, old)
    assert refusal(ahead, msgspec.structs.replace(old, reads_version=15)) == ""
    behind = Hand(record=MembersRecord("c", FORMED, 5), version=15, reads_version=15)
    hello = msgspec.structs.replace(behind.hello("n2", "d2"), reads_version=16, cluster_version=16)
    assert "install the release that the other nodes run" in stop(behind, hello)


@pytest.mark.rule("P18")
def test_a_node_with_old_data_stops_only_beside_a_release_that_cannot_reach_a_served_version():
    hand = Hand(record=MembersRecord("c", FORMED, 5), version=14)
    assert refusal(hand, msgspec.structs.replace(hand.hello("n2", "d2"), reads_version=15)) == ""
    old = msgspec.structs.replace(hand.hello("n2", "d2"), release="0.9.0", reads_version=14)
    assert "n2 runs release 0.9.0, from which there is no rolling upgrade: stop all nodes" in stop(hand, old)


def test_the_version_rises_only_while_every_member_is_connected_and_reads_the_next_one():
    hand = Hand(record=MembersRecord("c", FORMED, 5), version=14, reads_version=15)
    versions = hand.membership.versions

    def heard(peer: str, reads: int) -> tuple[list[int], list[str]]:
        hand.membership.heard_hello(peer, msgspec.structs.replace(hand.hello(peer, f"d{peer[1]}"), reads_version=reads))
        return list(versions.ahead(FORMED)), versions.missing(FORMED)

    assert heard("n2", 15) == ([], ["n3"])
    assert heard("n3", 14) == ([], ["n3"])
    assert heard("n3", 16) == ([15], [])
    hand.membership.lost("n2")
    assert (list(versions.ahead(FORMED)), versions.missing(FORMED)) == ([], ["n2"])
    hand.version = 15
    # This node knows no version 16, and n3 does.
    assert (list(versions.ahead(FORMED)), versions.missing(FORMED)) == ([], ["n1", "n2"])
    hand.membership.lost("n3")
    assert versions.missing(FORMED) == []


# Clusters.


def test_strangers_and_disks_of_other_clusters_are_refused(formed: Hand):
    assert "not another member" in refusal(formed, formed.hello("n9", "d9"))
    assert "not another member" in refusal(formed, formed.hello("n1", "d1"))
    assert "belongs to cluster other" in refusal(formed, formed.hello("n2", "d2", MembersRecord("other", FORMED, 3)))
    assert refusal(formed, formed.hello("n2", "d2")) == ""
    assert refusal(formed, formed.hello("n2", "d2", formed.record)) == ""


@pytest.mark.parametrize(
    ("own", "theirs", "is_refused"),
    [
        # (cluster id, id of the restored data)
        (("c", "r1"), ("", "r1"), False),
        (("c", "r1"), ("", "r2"), True),
        (("c", ""), ("", "r1"), True),
        (("c", "r1"), ("", ""), False),
        (("c", "r1"), ("d", "r1"), True),
        (("", "r1"), ("", ""), False),
        (("", "r1"), ("", "r2"), True),
        (("", "r1"), ("c", "r1"), False),
        (("", "r1"), ("c", ""), True),
        (("", "r1"), ("c", "r2"), True),
        (("", ""), ("c", "r1"), False),
    ],
)
def test_a_cluster_has_room_for_empty_disks_and_the_data_it_formed_with_and_for_no_other(
    own: tuple[str, str], theirs: tuple[str, str], is_refused: bool
):
    for mine, yours in ((own, theirs), (theirs, own)):
        hand = Hand(record=MembersRecord(mine[0], FORMED if mine[0] else {}, 5 if mine[0] else 0), restore_id=mine[1])
        record = MembersRecord(yours[0], FORMED if yours[0] else {}, 5 if yours[0] else 0)
        assert bool(refusal(hand, hand.hello("n2", "d2", record, restore_id=yours[1]))) is is_refused


# Members.


def test_a_node_that_hears_of_other_members_than_it_was_told_ends_and_names_both(forming: Hand):
    told = stop(forming, forming.hello("n2", "d2", MembersRecord("c", FIVE, 5)))
    assert "names the members n1, n2, n3, but the cluster consists of n1, n2, n3, n4, n5" in told


def test_a_node_that_applies_other_members_than_it_was_told_ends(formed: Hand):
    formed.admission.check_self()
    formed.record = MembersRecord("c", FIVE, 9)
    with pytest.raises(StopProcess, match="consists of n1, n2, n3, n4, n5") as caught:
        formed.admission.check_self()
    assert caught.value.exit_code == 78


def test_a_member_that_was_left_out_of_an_addition_ends_and_stops_none_of_the_others():
    grown = Hand(members=tuple(FIVE), record=MembersRecord("c", FIVE, 5))
    left_out = Hand(record=MembersRecord("c", FORMED, 9))
    assert "n2 lists n1, n2, n3" in refusal(grown, grown.hello("n2", "d2", left_out.record))
    assert "consists of n1, n2, n3, n4, n5" in stop(left_out, left_out.hello("n2", "d2", grown.record))


def test_nodes_that_were_told_different_members_do_not_form(forming: Hand):
    told = msgspec.structs.replace(forming.hello("n2", "d2"), members=dict.fromkeys(FIVE, ""))
    assert "n2 lists n1, n2, n3, n4, n5; n1 lists n1, n2, n3" in refusal(forming, told)
    assert forming.membership.hello(0).members == dict.fromkeys(FORMED, "")


# Replaced disks.


def test_a_replaced_disk_is_refused_and_ends_when_it_hears_so(formed: Hand):
    formed.record = MembersRecord("c", FORMED, 9, ("old",))
    told = refusal(formed, formed.hello("n2", "old", MembersRecord("c", {**FORMED, "n2": "old"}, 5)))
    assert "this disk was replaced: disk old was of n2" in told
    replaced = Hand(record=MembersRecord("c", FORMED, 5))
    told = stop(replaced, replaced.hello("n2", "d2", MembersRecord("c", {**FORMED, "n1": "new"}, 9, ("d1",))))
    assert "end this one for good; else empty the data directory" in told


def test_a_node_whose_disk_was_replaced_ends_when_a_member_applies_it(formed: Hand):
    formed.hear("n2", "d2", formed.record)
    newer = Hand(record=MembersRecord("c", {**FORMED, "n1": "new"}, 9, ("d1",)))
    formed.membership.heard_status("n2", newer.membership.status(0))
    with pytest.raises(StopProcess, match="this disk was replaced"):
        formed.admission.check_self()


def test_a_start_on_a_disk_that_the_own_record_calls_replaced_is_refused(bench: Bench):
    bench.append(
        [(encode_entry(encode_command(Command("", 0, 0, [SetDisk("n1", "b")])), 0, 0), 3, 2)], term=2, commit=2
    )
    assert not bench.fatal
    bench.append([], term=2, previous=(3, 2), commit=3)
    assert "this disk was replaced" in bench.stop.reason
    with pytest.raises(ConfigurationError, match=f"disk {bench.disk_id} was of n1"):
        bench.restart()


def test_a_node_ends_in_the_middle_of_a_connection_when_its_peer_applies_other_members(bench: Bench):
    members = {**bench.record, "n4": "d4", "n5": "d5"}
    bench.receive("n2", f.Status(CLUSTER, False, "", members, 9, bench.clock.wall_ms(), False))
    assert "consists of n1, n2, n3, n4, n5" in bench.stop.reason
    assert bench.stop.exit_code == 78


# Two processes of one name.


def test_a_second_process_does_not_throw_out_the_one_that_is_connected(formed: Hand):
    formed.hear("n2", "d2", formed.record)
    for _ in range(50):
        assert "another process of the name n2 is connected, with disk d2" in refusal(formed, formed.hello("n2", "x"))
    assert formed.admission.rivals_count == 50
    assert formed.log == [("second_process_refused", {"peer": "n2", "disk_id": "x", "connected_disk_id": "d2"})]
    formed.now_ms += RIVAL_LOG_MS
    refusal(formed, formed.hello("n2", "x"))
    assert len(formed.log) == 2
    formed.membership.lost("n2")
    assert refusal(formed, formed.hello("n2", "x")) == ""


def test_the_disk_on_record_takes_the_place_of_another_one_and_of_its_own_earlier_connection(formed: Hand):
    formed.hear("n2", "x")
    assert refusal(formed, formed.hello("n2", "d2", formed.record)) == ""
    formed.hear("n2", "d2", formed.record)
    assert refusal(formed, formed.hello("n2", "d2", formed.record)) == ""


def connects(hand: Hand, *, started_ms: int) -> bool:
    """Whether n2's process that started then may connect, with the disk on record; if so, it does."""
    hello = hand.hello("n2", "d2", hand.record, started_ms=started_ms)
    if refusal(hand, hello):
        return False
    hand.membership.heard_hello("n2", hello)
    return True


def test_two_processes_on_copies_of_one_disk_stop_replacing_each_other_and_the_earlier_one_stays(formed: Hand):
    for _ in range(TAKEOVERS_MAX // 2):
        assert connects(formed, started_ms=10)
        assert connects(formed, started_ms=20)
    assert connects(formed, started_ms=10)
    for _ in range(50):
        assert "started earlier with a copy of the same disk, d2" in refusal(
            formed, formed.hello("n2", "d2", formed.record, started_ms=20)
        )
    assert [event for event, _ in formed.log] == ["second_process_refused"]
    assert any("copies of one disk" in sentence for sentence in formed.membership.obstacles.sentences())
    # Once the earlier one has ended, the other may take its place.
    formed.membership.lost("n2")
    assert connects(formed, started_ms=20)


def test_each_restart_of_a_process_replaces_the_connection_of_the_one_before_at_once(formed: Hand):
    for started_ms in (*range(10, 40), 5):  # The clock may have been set back.
        assert connects(formed, started_ms=started_ms)
    assert formed.admission.rivals_count == 0


# In a cluster.


def test_a_former_disk_that_comes_back_is_refused_and_the_new_one_goes_on():
    with QuietCluster.formed() as cluster:
        cluster.publish_many(3)
        host, sim = cluster.followers[0], cluster.run_.cluster
        sim.crash(host, restart=False)
        former, host.is_lossy = host.disk.root, True
        host.disk.wipe()
        sim.start(host)
        cluster.until_equal()
        sim.crash(host, restart=False)
        host.disk.root = former
        host.disk.operations.clear()
        sim.start(host)
        with pytest.raises(Violation, match=r"stopped itself: this disk was replaced.*exit code 78"):
            cluster.run(3000)


def test_an_empty_disk_that_was_told_three_of_five_members_ends_with_78(make_bench: MakeBench):
    bench = make_bench(is_formed=False)
    five = {f"n{number}": disk(f"n{number}") for number in range(1, 6)}
    hello = f.Hello("n2", CLUSTER, disk("n2"), False, "", five, 2, bench.clock.wall_ms())
    assert "consists of n1, n2, n3, n4, n5" in (bench.check_hello(hello) or "")
    assert bench.stop.exit_code == 78
    assert bench.driver.is_stopped


def test_without_the_check_a_node_that_was_told_other_members_makes_majorities_of_its_own(
    make_bench: MakeBench, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(Admission, "_objection", lambda _admission, _record: None)
    monkeypatch.setattr(Admission, "_of_other_members", lambda _admission, _hello: None)
    bench = make_bench()
    five = {**bench.record, "n4": disk("n4"), "n5": disk("n5")}
    bench.connect("n2", hello=msgspec.structs.replace(bench.hello("n2"), members=five, record_index=9))
    term = bench.become_candidate("n2")
    bench.receive("n2", f.Vote(term))
    assert bench.library.leads
