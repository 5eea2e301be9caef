"""What a new leader knows of the time, and from whom (P11)."""

import pytest

from falconq_cluster.server.machine.commands.codec import decode_entry
from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft.log_time import LogTime
from tests.unit.server.broker.manual_clock import START_MS
from tests.unit.server.raft.cluster_helpers import Bench, publish
from tests.unit.server.raft.conftest import MakeBench

HOUR_MS = 3_600_000
LOG_TIME_MS = START_MS + HOUR_MS
ELAPSED_MS = START_MS + 90_000
SOON_MS = 5_000
"""More than an election takes."""


def told_by_hello(bench: Bench) -> None:
    hello = bench.hello("n2")
    given = {name: getattr(hello, name) for name in hello.__struct_fields__}
    given |= {"log_time_ms": LOG_TIME_MS, "elapsed_ms": ELAPSED_MS, "elapsed_term": bench.node.journal.last_term}
    bench.connect("n2", hello=f.Hello(**given))
    bench.connect("n3")
    bench.become_leader()


def told_by_pre_vote(bench: Bench) -> None:
    bench.connect()
    while not (asked := bench.take(f.PreVote)):
        bench.advance(5)
    bench.receive("n2", f.PreVoteReply(0, asked[0].round, False, LOG_TIME_MS, ELAPSED_MS, bench.node.journal.last_term))
    bench.become_leader()


def told_by_vote(bench: Bench) -> None:
    bench.connect()
    last_term = bench.node.journal.last_term
    term = bench.become_candidate("n2")
    bench.receive("n3", f.Vote(term, LOG_TIME_MS, ELAPSED_MS, last_term))


@pytest.mark.parametrize("tell", [told_by_hello, told_by_pre_vote, told_by_vote])
def test_a_leader_that_has_just_started_goes_on_from_what_another_member_knows(make_bench: MakeBench, tell: object):
    bench = make_bench()
    assert callable(tell)
    tell(bench)
    assert bench.library.leads
    assert LOG_TIME_MS <= bench.node.raft.log_time_ms() < LOG_TIME_MS + SOON_MS
    assert ELAPSED_MS <= bench.node.raft.elapsed_ms() < ELAPSED_MS + SOON_MS


def test_where_nobody_has_a_reading_log_time_steps_and_elapsed_time_goes_on(make_bench: MakeBench):
    bench = make_bench()
    ahead_ms = bench.clock.wall_ms() + HOUR_MS
    for peer in bench.others:
        hello = bench.hello(peer)
        given = {name: getattr(hello, name) for name in hello.__struct_fields__} | {"wall_ms": ahead_ms}
        bench.connect(peer, hello=f.Hello(**given))
    last_ms = bench.node.machine.elapsed_ms
    bench.lead()
    publish(bench, "x")
    stamp_ms, elapsed_ms, _ = decode_entry(bench.node.journal[-1][0])
    assert stamp_ms >= ahead_ms
    assert last_ms <= elapsed_ms < last_ms + SOON_MS
    (*_, beat) = bench.take(f.Keepalive, "n3")
    assert beat.log_time_ms >= ahead_ms
    assert last_ms <= beat.elapsed_ms < last_ms + SOON_MS


def test_what_a_leader_is_told_by_others_changes_its_readings_no_more(bench: Bench):
    bench.lead()
    log_time_ms, elapsed_ms = bench.node.raft.log_time_ms(), bench.node.raft.elapsed_ms()
    bench.receive("n2", f.Vote(bench.library.term, log_time_ms + HOUR_MS, elapsed_ms + HOUR_MS))
    assert bench.node.raft.log_time_ms() < log_time_ms + SOON_MS
    assert bench.node.raft.elapsed_ms() < elapsed_ms + SOON_MS


def test_a_follower_tells_its_readings_in_hello_pre_vote_and_vote(bench: Bench):
    bench.append([], term=2)
    bench.receive("n2", f.Keepalive(2, 1, LOG_TIME_MS, ELAPSED_MS))
    bench.advance(700)
    hello = bench.node.hello()
    assert (hello.log_time_ms, hello.elapsed_ms) == (LOG_TIME_MS + 700, ELAPSED_MS + 700)
    bench.receive("n3", f.PreVote(50, bench.last_index, 2, 1))
    (reply,) = bench.take(f.PreVoteReply, "n3")
    assert reply.granted
    bench.receive("n3", f.RequestVote(50, bench.last_index, 2, False))
    (vote,) = bench.take(f.Vote, "n3")
    for told in (hello, reply, vote):
        assert told.elapsed_term == 2
    for told in (reply, vote):
        assert (told.log_time_ms, told.elapsed_ms) == (LOG_TIME_MS + 700, ELAPSED_MS + 700)


@pytest.mark.parametrize("away", [-1, 1])
def test_a_reading_of_another_term_than_the_logs_last_entry_moves_no_elapsed_time(make_bench: MakeBench, away: int):
    """Its leader began without these entries, or these without it: a promise would end early by the difference."""
    bench = make_bench()
    last_ms = bench.node.machine.elapsed_ms
    hello = bench.hello("n2")
    given = {name: getattr(hello, name) for name in hello.__struct_fields__}
    term = bench.node.journal.last_term + away
    given |= {"log_time_ms": LOG_TIME_MS, "elapsed_ms": ELAPSED_MS, "elapsed_term": term}
    bench.connect("n2", hello=f.Hello(**given))
    bench.connect("n3")
    bench.become_leader()
    assert last_ms <= bench.node.raft.elapsed_ms() < last_ms + SOON_MS
    assert bench.node.raft.log_time_ms() >= LOG_TIME_MS


def test_a_reading_of_a_later_term_takes_the_place_of_an_earlier_one_though_it_is_lower(make_bench: MakeBench):
    log_time = LogTime(make_bench().clock)
    log_time.heard(LOG_TIME_MS, ELAPSED_MS, 3)
    log_time.learned(LOG_TIME_MS, ELAPSED_MS + HOUR_MS, 2)
    assert (log_time.elapsed_ms(), log_time.term) == (ELAPSED_MS, 3)
    log_time.learned(LOG_TIME_MS, ELAPSED_MS - HOUR_MS, 4)
    assert (log_time.elapsed_ms(), log_time.term) == (ELAPSED_MS - HOUR_MS, 4)


def test_without_the_readings_of_others_a_leader_that_has_just_started_loses_what_they_have_counted(
    make_bench: MakeBench, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(LogTime, "learned", lambda *_: None)
    bench = make_bench()
    told_by_hello(bench)
    assert bench.node.raft.elapsed_ms() < ELAPSED_MS


def test_elapsed_time_begins_at_log_time_when_the_cluster_forms(make_bench: MakeBench):
    bench = make_bench(is_formed=False)
    bench.connect()
    bench.become_leader()
    bench.ack("n2", bench.last_index)
    bench.advance(60)
    stamp_ms, elapsed_ms, _ = decode_entry(bench.node.journal[-1][0])
    assert stamp_ms == elapsed_ms >= START_MS
