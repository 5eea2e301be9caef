"""Whose votes and answers count: disks (P4) and forming (P5)."""

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.cluster import Form, RaiseVersion, SetDisk
from falconq_cluster.server.machine.commands.codec import decode_command, decode_entry
from falconq_cluster.server.machine.commands.topics import DeleteTopic
from falconq_cluster.server.machine.versions import LATEST_VERSION, OLDEST_SERVED_VERSION
from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft.membership.explanation import explain
from falconq_cluster.server.raft.membership.membership import FRESH_MS, Membership
from falconq_cluster.server.raft.membership.record import MembersRecord
from falconq_cluster.server.raft.replication import Replication
from tests.unit.server.raft.cluster_helpers import CLUSTER, Bench, disk
from tests.unit.server.raft.conftest import MakeBench
from tests.unit.server.raft.membership_hand import FORMED, FORMING, Hand
from tests.unit.server.raft.quiet_cluster import QuietCluster


@pytest.fixture
def forming() -> Hand:
    return Hand()


@pytest.fixture
def formed() -> Hand:
    return Hand(record=MembersRecord("c", FORMED, 5))


# Disks.


def test_a_member_counts_with_the_disk_on_record_and_only_while_connected(formed: Hand):
    who = formed.membership
    formed.hear("n2", "d2", formed.record)
    formed.hear("n3", "another", formed.record)
    assert (who.counts("n2"), who.counts("n3"), who.self_counts()) == (True, False, True)
    assert who.learners() == ["n3"]
    who.lost("n2")
    assert not who.counts("n2")


def test_a_newer_record_that_a_peer_has_applied_counts_already(formed: Hand):
    newer = MembersRecord("c", {**FORMED, "n3": "new"}, 9)
    formed.hear("n2", "d2", newer)
    formed.hear("n3", "new", FORMING)
    assert formed.membership.counts("n3")
    formed.hear("n2", "d2", MembersRecord("c", FORMED, 4))
    assert not formed.membership.counts("n3")


@pytest.mark.rule("P5")
def test_one_formed_peer_makes_a_forming_node_a_learner(forming: Hand):
    forming.hear("n2", "d2", MembersRecord("c", {**FORMED, "n1": "the old one"}, 5))
    forming.hear("n3", "d3")
    who = forming.membership
    assert not who.self_counts()
    assert not who.may_campaign()
    assert not who.may_vote_for("n2")
    assert any("not on record" in reason for reason in explain(who))


def test_two_wiped_nodes_and_one_with_data_say_what_to_do(formed: Hand):
    formed.hear("n2", "new")
    formed.hear("n3", "new too")
    (reason,) = explain(formed.membership)
    assert "only 1 of 3 members are connected with a disk on record, 2 are needed" in reason
    assert "n2, n3 came back with another disk" in reason
    assert "falconq node recover --sole-survivor" in reason


# Forming.


@pytest.mark.rule("P5")
def test_a_forming_node_votes_only_after_all_are_heard_lately_and_all_are_forming(forming: Hand):
    who = forming.membership
    forming.hear("n2", "d2")
    assert not who.may_vote_for("n2")
    assert explain(who) == ["the cluster is forming and has not heard n3: start them"]
    forming.hear("n3", "d3")
    assert who.may_vote_for("n2")
    assert who.may_campaign()
    assert who.grants_needed() == 3
    forming.now_ms += FRESH_MS + 1
    assert not who.may_vote_for("n2")


def test_the_word_of_a_member_is_renewed_by_its_status(forming: Hand):
    who = forming.membership
    forming.hear("n2", "d2")
    forming.hear("n3", "d3")
    forming.now_ms += FRESH_MS + 1
    for peer in ("n2", "n3", "n9"):
        who.heard_status(peer, who.status(5000))
    assert who.may_campaign()
    assert who.disk_of("n9") == ""


def test_recovered_data_wins_over_empty_disks(forming: Hand):
    who = forming.membership
    forming.hear("n2", "d2", restore_id="r1")
    forming.hear("n3", "d3")
    assert (who.may_campaign(), who.may_vote_for("n3"), who.may_vote_for("n2")) == (False, False, True)
    assert who.restore_id_to_form_with() == "r1"
    forming.restore_id = "r1"
    assert who.may_campaign()


def test_a_forming_node_says_why_a_member_can_not_connect_and_whom_to_start(forming: Hand):
    who = forming.membership
    who.obstacles.refused("n2", "the shared secret differs")
    first, second = explain(who)
    assert first == "the cluster is forming and has not heard n2, n3: start n3"
    assert second == "n2 can't connect: the shared secret differs"
    forming.hear("n3", "d3")
    assert explain(who)[0] == "the cluster is forming and has not heard n2"
    forming.hear("n2", "d2")
    assert explain(who) == ["the cluster is forming: a first leader is being elected"]


def test_two_processes_of_one_name_are_told_while_both_run(forming: Hand):
    forming.hear("n2", "d2")
    assert forming.admission.check_hello(forming.hello("n2", "other"))
    assert "two processes say that they are n2, with the disks d2 and other" in explain(forming.membership)[1]
    forming.now_ms += 10_000
    assert len(explain(forming.membership)) == 1


def test_members_that_bring_different_data_do_not_form(forming: Hand):
    who = forming.membership
    forming.hear("n2", "d2", restore_id="r1")
    forming.hear("n3", "d3", restore_id="r2")
    assert not who.may_vote_for("n2")
    assert explain(who) == ["the cluster is forming: members bring different recovered data; wipe all but one of them"]


def test_once_a_leader_proposed_the_disks_only_they_count(forming: Hand):
    who = forming.membership
    forming.hear("n2", "d2")
    forming.hear("n3", "d3")
    assert who.disks_to_form_with() == FORMED
    who.proposes(FORMED)
    assert who.counts("n3")
    forming.hear("n3", "wiped meanwhile")
    assert not who.counts("n3")
    who.leadership_ended()
    assert who.counts("n3")


def test_walls_are_carried_forward_by_the_time_that_passed(forming: Hand):
    forming.hear("n2", "d2")
    forming.now_ms += 40
    assert forming.membership.walls_ms() == [5040]


# On a node.


def test_a_node_alone_neither_votes_nor_asks_before_all_are_heard(make_bench: MakeBench):
    bench = make_bench(is_formed=False)
    bench.connect("n2")
    bench.advance(3000)
    assert not bench.take(f.PreVote)
    bench.receive("n2", f.RequestVote(5, 9, 4, False))
    assert not bench.take(f.Vote)
    assert bench.library.term == 0


def forming_leader(bench: Bench) -> None:
    bench.connect()
    for _ in range(12):
        for peer in bench.others:
            bench.receive(peer, f.Status("", True, "", {}, 0, bench.clock.wall_ms(), False))
        asked = bench.take(f.PreVote)
        if asked:
            break
        bench.advance(50)
    for peer in bench.others:
        bench.receive(peer, f.PreVoteReply(asked[-1].term, asked[-1].round, granted=True))
    for peer in bench.others:
        bench.receive(peer, f.Vote(asked[-1].term))


def test_the_first_leader_forms_the_cluster_with_the_disks_of_all(make_bench: MakeBench):
    bench = make_bench(is_formed=False)
    forming_leader(bench)
    bench.ack("n2", bench.last_index)
    command = decode_command(decode_entry(bench.node.journal[-1][0])[2])
    form, *rises = command.operations
    assert rises == [RaiseVersion(version) for version in range(2, LATEST_VERSION + 1)]
    assert isinstance(form, Form)
    assert form.members == {"n1": bench.disk_id, "n2": disk("n2"), "n3": disk("n3")}
    assert not bench.node.raft.is_leader
    bench.ack("n2", bench.last_index)
    assert bench.node.machine.members == form.members
    assert bench.node.raft.is_leader


def test_a_forming_leader_needs_the_pre_vote_of_all(make_bench: MakeBench):
    bench = make_bench(is_formed=False)
    bench.connect()
    for _ in range(20):
        for peer in bench.others:
            bench.receive(peer, f.Status("", True, "", {}, 0, bench.clock.wall_ms(), False))
        for asked in bench.take(f.PreVote, "n2"):
            bench.receive("n2", f.PreVoteReply(asked.term, asked.round, granted=True))
        bench.advance(50)
    assert not bench.take(f.RequestVote)


def learner_catches_up(bench: Bench) -> list[SetDisk]:
    """n3 came back with another disk, and holds all that is committed."""
    bench.connect("n2")
    bench.connect_as("n3", disk_id="a new disk")
    bench.lead()
    bench.ack("n3", bench.last_index)
    bench.advance(10)
    return disks_proposed(bench)


def disks_proposed(bench: Bench) -> list[SetDisk]:
    operations = []
    for text, index, _ in bench.node.journal:
        if index > 3:
            operations += decode_command(decode_entry(text)[2]).operations
    return [operation for operation in operations if isinstance(operation, SetDisk)]


def disks_proposed_under_load(bench: Bench, *, behind_count: int) -> list[SetDisk]:
    """n3 came back with another disk, and whenever it answers, so many more entries are committed."""
    bench.connect("n2")
    bench.connect_as("n3", disk_id="a new disk")
    bench.lead()
    for number in range(100):
        bench.broker.publish(str(number))
        bench.driver.request_step()
        bench.settle()
        bench.ack("n2", bench.last_index)
        bench.ack("n3", bench.last_index - behind_count)
        bench.advance(20)
        assert bench.driver.replication.lag_of("n3") < bench.library.commit_index
    return disks_proposed(bench)


def test_a_new_disk_goes_on_record_under_a_load_that_never_ends(bench: Bench):
    assert disks_proposed_under_load(bench, behind_count=2) == [SetDisk("n3", "a new disk")]
    assert bench.driver.replication.behind_ms("n3") <= 200


def test_a_new_disk_that_is_more_than_a_moment_behind_does_not_go_on_record(bench: Bench):
    assert disks_proposed_under_load(bench, behind_count=60) == []
    assert bench.driver.replication.behind_ms("n3") > 500


@pytest.mark.rule("P4")
def test_a_new_disk_goes_on_record_once_it_holds_all_and_counts_once_both_others_hold_the_entry(make_bench: MakeBench):
    bench = make_bench()
    assert learner_catches_up(bench) == [SetDisk("n3", "a new disk")]
    bench.ack("n3", bench.last_index)
    assert bench.library.commit_index < bench.last_index
    assert not bench.driver.core.membership.counts("n3")
    bench.ack("n2", bench.last_index)
    assert bench.driver.core.membership.counts("n3")


@pytest.mark.rule("P4")
def test_without_disk_identity_the_new_disk_confirms_itself(make_bench: MakeBench, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Membership, "counts", lambda membership, peer: bool(membership.disk_of(peer)))
    monkeypatch.setattr(Replication, "caught_up_learners", lambda _replication: ["n3"])
    bench = make_bench()
    assert learner_catches_up(bench)
    bench.ack("n3", bench.last_index)
    assert bench.library.commit_index == bench.last_index


# In a cluster.


def test_three_empty_nodes_form_one_cluster():
    with QuietCluster.formed() as cluster:
        machines = [cluster.node(name).node.machine for name in cluster.hosts]
        assert len({machine.cluster_id for machine in machines}) == 1
        assert all(sorted(machine.members) == ["n1", "n2", "n3"] for machine in machines)
        assert machines[0].cluster_id != CLUSTER


@pytest.mark.rule("P5")
@pytest.mark.parametrize("ms", [0, 20, 60, 100, 400, 450, 500, 600, 700])
def test_a_power_loss_of_all_while_forming_still_ends_in_one_cluster(ms: int):
    with QuietCluster.started() as cluster:
        cluster.run(ms)
        for host in cluster.hosts.values():
            cluster.run_.cluster.crash(host, is_power_loss=True)
        cluster.until(lambda: all(_serves(cluster, name) for name in cluster.hosts), within_ms=15_000)
        cluster.until_equal()


@pytest.mark.parametrize("oldest", [OLDEST_SERVED_VERSION, LATEST_VERSION])
def test_a_new_cluster_has_the_latest_version_that_all_members_read_when_it_first_serves(oldest: int):
    with QuietCluster.started() as cluster:
        host = cluster.hosts["n3"]
        host.reads_version = oldest
        cluster.run_.cluster.crash(host)
        cluster.until(lambda: any(_serves(cluster, name) for name in cluster.hosts), within_ms=15_000)
        serving = next(name for name in cluster.hosts if _serves(cluster, name))
        assert cluster.node(serving).node.machine.cluster.version == oldest


@pytest.mark.rule("P4")
def test_a_wiped_node_is_ready_only_after_it_holds_all_and_both_others_confirmed_it():
    with QuietCluster.formed() as cluster:
        cluster.publish_many(5)
        host = cluster.followers[0]
        before = cluster.leader.node
        cluster.run_.cluster.wipe(host)
        cluster.until(lambda: host.node is not None)
        assert not cluster.node(host.name).is_serving
        cluster.until_equal()
        assert cluster.leader.node is before
        assert cluster.node(host.name).node.machine.members[host.name] == cluster.node(host.name).node.hello().disk_id


@pytest.mark.rule("P5")
def test_two_wiped_nodes_and_one_with_data_elect_nobody():
    with QuietCluster.formed() as cluster:
        cluster.publish_many(3)
        survivor = cluster.leader
        for host in cluster.followers:
            cluster.run_.cluster.wipe(host)
        cluster.run(20_000)
        assert not any(cluster.node(name).node.raft.is_leader for name in cluster.hosts)
        assert "recover --sole-survivor" in cluster.node(survivor.name).node.raft.readiness()[0]


def _serves(cluster: QuietCluster, name: str) -> bool:
    return cluster.hosts[name].node is not None and cluster.node(name).is_serving


def test_a_record_that_was_only_heard_counts_but_makes_nobody_ready():
    hand = Hand(record=MembersRecord("c", {**FORMED, "n1": "lost"}, 5))
    newer = MembersRecord("c", FORMED, 9)
    hand.hear("n2", "d2", newer)
    assert hand.membership.self_counts()
    assert explain(hand.membership) == ["this node has not applied the record of the members yet: catching up"]
    hand.record = newer
    assert explain(hand.membership) == []


def test_a_member_is_not_ready_before_its_record_would_survive_a_power_loss(bench: Bench):
    bench.lead()
    raft = bench.node.raft
    assert raft.readiness() == []
    bench.node.replica.flushed_index = 0
    assert raft.readiness() == ["the record of the members is being written to disk"]


def test_a_leader_that_loses_its_quorum_before_anybody_asked_it_says_that_there_is_no_leader():
    with QuietCluster.started() as cluster:
        cluster.until(lambda: cluster.run_.leader() is not None and bool(cluster.node("n1").node.machine.cluster_id))
        leader = cluster.node(cluster.leader.name).node
        cluster.until(lambda: leader.driver.leading.may_take_commands)
        for follower in cluster.followers:
            cluster.run_.cluster.crash(follower, restart=False)
        cluster.until(lambda: leader.raft.leader is None)
        assert leader.raft.is_serving
        cluster.run(6000)
        with pytest.raises(FalconQError) as refused:
            leader.engine.submit(DeleteTopic(0, "t", 0), deadline_ms=10**9, done=lambda _: None)
        assert refused.value.code.code == "no_leader"
