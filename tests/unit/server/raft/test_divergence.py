"""Finding out who wrote something else (P18), as a rule and on a leader."""

import pytest

from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft.divergence.check import DivergenceCheck, Verdict
from falconq_cluster.server.raft.divergence.reaction import ASK_AGAIN_MS
from falconq_cluster.server.raft.leadership.leader import LeaderDuties
from tests.unit.server.raft.cluster_helpers import Bench
from tests.unit.server.raft.conftest import MakeBench

OWN, OTHER, THIRD = b"own", b"other", b"third"


def check_of(member_count: int = 3) -> DivergenceCheck:
    return DivergenceCheck(members_count=lambda: member_count, digest_at=lambda index: OWN if 5 <= index <= 9 else None)


def test_equal_unknown_and_forgotten_hashes_say_nothing():
    check = check_of()
    assert check.reported("n2", index=7, digest=OWN) is Verdict.AGREES
    assert check.reported("n2", index=7, digest=b"") is Verdict.AGREES
    assert check.reported("n2", index=3, digest=OTHER) is Verdict.AGREES
    assert not check.is_disputed


def test_a_difference_is_undecided_until_a_majority_wrote_the_same():
    check = check_of()
    assert check.reported("n2", index=7, digest=OTHER) is Verdict.UNDECIDED
    assert check.disputed_index == 7
    assert check.reported("n3", index=6, digest=OWN) is Verdict.UNDECIDED
    assert check.reported("n3", index=8, digest=OTHER) is Verdict.UNDECIDED
    assert check.reported("n3", index=10, digest=OWN) is Verdict.UNDECIDED
    assert check.reported("n3", index=7, digest=OWN) is Verdict.PEER_DIVERGED
    assert check.diverged_peers() == ["n2"]
    check.settled()
    assert not check.is_disputed


def test_a_later_hash_that_is_equal_decides_even_if_the_disputed_one_is_no_longer_kept():
    kept = {7: OWN, 8: THIRD}
    check = DivergenceCheck(members_count=lambda: 3, digest_at=kept.get)
    check.reported("n2", index=7, digest=OTHER)
    del kept[7]
    assert check.reported("n3", index=8, digest=THIRD) is Verdict.PEER_DIVERGED
    assert check.diverged_peers() == ["n2"]


def test_a_leader_in_the_minority_learns_that_it_is_the_one():
    check = check_of()
    check.reported("n2", index=7, digest=OTHER)
    assert check.reported("n3", index=7, digest=OTHER) is Verdict.SELF_DIVERGED


def test_a_leader_is_also_outvoted_by_equal_hashes_of_a_later_entry():
    check = check_of()
    check.reported("n2", index=7, digest=OTHER)
    assert check.reported("n3", index=8, digest=THIRD) is Verdict.UNDECIDED
    assert check.reported("n3", index=9, digest=THIRD) is Verdict.UNDECIDED
    assert check.reported("n3", index=9, digest=THIRD) is Verdict.UNDECIDED
    assert check.reported("n2", index=9, digest=THIRD) is Verdict.SELF_DIVERGED


def test_three_that_all_differ_stay_undecided():
    check = check_of()
    check.reported("n2", index=7, digest=OTHER)
    assert check.reported("n3", index=7, digest=THIRD) is Verdict.UNDECIDED


def test_a_member_that_repeats_itself_is_one_voice_of_five():
    check = check_of(5)
    for _ in range(5):
        assert check.reported("n2", index=7, digest=OTHER) is Verdict.UNDECIDED
    assert check.reported("n3", index=7, digest=OTHER) is Verdict.UNDECIDED
    assert check.reported("n4", index=7, digest=OTHER) is Verdict.SELF_DIVERGED


# On a leader.


def report(bench: Bench, peer: str, digest: bytes) -> None:
    bench.receive(peer, bench.reply(peer, bench.last_index + 1, applied=(bench.applied_index, digest)))


@pytest.mark.rule("P18")
def test_a_leader_takes_no_commands_while_a_difference_is_undecided_and_stops_the_minority(bench: Bench):
    bench.lead()
    report(bench, "n3", b"x" * 16)
    assert not bench.node.raft.is_leader
    bench.broker.publish("x")
    bench.advance(60)
    assert bench.broker.waiting
    assert [query.index for query in bench.take(f.HashQuery, "n2")] == [bench.applied_index]
    bench.receive("n2", f.HashReply(bench.applied_index, bench.node.machine.digest))
    assert [told.index for told in bench.take(f.Diverged)] == [bench.applied_index]
    assert not bench.take(f.Diverged, "n2")
    assert bench.node.raft.is_leader
    assert not bench.fatal


@pytest.mark.rule("P18")
def test_a_leader_in_the_minority_steps_down_and_stops(bench: Bench):
    bench.lead()
    report(bench, "n3", b"x" * 16)
    report(bench, "n2", b"x" * 16)
    assert "majority wrote something else" in bench.stop.reason
    assert bench.stop.exit_code == 70
    assert not bench.library.leads


def told_by_the_leader(bench: Bench) -> None:
    """The leader n2 says that n1 differs, and n1 asks both others."""
    bench.append([], term=2)
    bench.receive("n2", f.Diverged(2, 2))
    assert not bench.fatal
    assert [query.index for query in bench.take(f.HashQuery)] == [2, 2]


def test_a_follower_that_its_leader_says_differs_stops_when_a_majority_wrote_something_else(bench: Bench):
    told_by_the_leader(bench)
    bench.receive("n2", f.HashReply(2, b"x" * 16))
    bench.receive("n2", f.HashReply(2, b"x" * 16))
    assert not bench.fatal
    bench.receive("n3", f.HashReply(2, b"x" * 16))
    assert "a majority wrote something else than this node up to entry 2" in bench.stop.reason


def test_a_confused_leader_stops_nobody(bench: Bench):
    told_by_the_leader(bench)
    bench.receive("n2", f.HashReply(2, b"x" * 16))
    bench.receive("n3", f.HashReply(2, bench.node.machine.digest))
    bench.receive("n3", f.HashReply(2, b"x" * 16))
    assert not bench.fatal
    assert bench.events("difference_not_confirmed")


def test_two_others_that_differ_from_each_other_too_stop_nobody(bench: Bench):
    told_by_the_leader(bench)
    bench.receive("n2", f.HashReply(2, b"x" * 16))
    bench.receive("n3", f.HashReply(2, b"y" * 16))
    bench.receive("n2", f.Diverged(2, 2))
    assert not bench.take(f.HashQuery)
    bench.advance(ASK_AGAIN_MS)
    bench.receive("n2", f.Diverged(2, 2))
    assert bench.take(f.HashQuery)
    assert not bench.fatal


def test_whoever_does_not_lead_in_the_present_term_or_does_not_count_is_not_listened_to(make_bench: MakeBench):
    bench = make_bench()
    bench.connect("n2")
    bench.connect_as("n3", disk_id="another")
    bench.append([], term=2)
    bench.receive("n3", f.Diverged(2, 2))
    bench.receive("n2", f.Diverged(2, 1), f.Diverged(99, 2))
    assert not bench.take(f.HashQuery)
    bench.append([], term=3, leader="n3")
    bench.receive("n3", f.Diverged(2, 3))
    assert not bench.take(f.HashQuery)
    assert not bench.fatal


def test_a_follower_says_what_it_wrote_with_each_answer_and_when_asked(bench: Bench):
    bench.append([], term=2)
    reply = bench.take(f.AppendReply)[-1]
    assert (reply.applied_index, reply.applied_hash) == (2, bench.node.machine.digest)
    bench.receive("n3", f.HashQuery(2), f.HashQuery(99))
    assert bench.take(f.HashReply) == [f.HashReply(2, bench.node.machine.digest), f.HashReply(99, b"")]


@pytest.mark.rule("P18")
def test_without_the_check_replicas_that_differ_go_on(bench: Bench, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(LeaderDuties, "check_digest", lambda *_args, **_named: None)
    bench.lead()
    report(bench, "n3", b"x" * 16)
    report(bench, "n2", b"y" * 16)
    assert bench.node.raft.is_leader


def test_a_dispute_ends_with_the_leadership_in_which_it_began(bench: Bench):
    bench.lead()
    report(bench, "n3", b"x" * 16)
    bench.receive("n2", f.StaleTerm(9))
    bench.lead()
    assert bench.node.raft.is_leader
