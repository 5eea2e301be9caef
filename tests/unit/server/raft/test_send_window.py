"""Flow control of the log (L13): what a leader sends to a follower that does not answer, and when it goes on."""

import pytest

from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft.fitness import CATCHING_UP
from falconq_cluster.server.raft.times import RaftTimes
from falconq_cluster.server.raft.transport.connection import TransportLimits
from tests.unit.server.raft.cluster_helpers import BASE, Bench, entries
from tests.unit.server.raft.conftest import MakeBench

WINDOW_BYTES, FRAME_BYTES, ENTRY_BYTES = 5000, 1500, 1000


@pytest.fixture
def leader(make_bench: MakeBench) -> Bench:
    """It has committed 20 entries with n2, and n3 has acknowledged none of them."""
    bench = make_bench(times=RaftTimes(send_window_bytes=WINDOW_BYTES, send_frame_bytes=FRAME_BYTES))
    bench.connect()
    bench.lead()
    bench.take(f.AppendEntries)
    for _ in range(20):
        bench.broker.publish("x" * ENTRY_BYTES)
        bench.driver.request_step()
        bench.settle()
        bench.ack("n2", bench.last_index)
    assert bench.applied_index == bench.last_index
    return bench


def sent_to_n3(bench: Bench) -> list[list[int]]:
    """The indexes in each frame with entries."""
    return [[index for _, index, _ in frame.entries] for frame in bench.take(f.AppendEntries, "n3") if frame.entries]


@pytest.mark.rule("L13")
def test_a_backlog_is_sent_once_and_in_order_as_the_follower_acknowledges_it(leader: Bench):
    rounds: list[list[int]] = []
    while frames := sent_to_n3(leader):
        assert max(map(len, frames)) <= 2
        rounds.append([index for frame in frames for index in frame])
        leader.ack("n3", rounds[-1][-1])
    assert max(map(len, rounds)) <= (WINDOW_BYTES + FRAME_BYTES) // ENTRY_BYTES
    assert [index for each in rounds for index in each] == list(range(leader.last_index - 19, leader.last_index + 1))


def test_a_new_connection_begins_with_an_empty_window(leader: Bench):
    (first, *_), *_ = sent_to_n3(leader)
    leader.ack("n3", first)
    sent_to_n3(leader)
    leader.connect("n3")
    leader.advance(300)
    frames = sent_to_n3(leader)
    assert frames[0][0] == first + 1
    assert len(frames) > 1


def test_a_refusal_empties_the_window(leader: Bench):
    (first, *_), *_ = sent_to_n3(leader)
    leader.receive("n3", leader.reply("n3", first, is_reset=True))
    assert sent_to_n3(leader)[0][0] == first


@pytest.mark.rule("L13")
def test_a_leader_that_steps_down_campaigns_with_the_peer_whose_window_was_full(leader: Bench):
    leader.disconnect("n2")
    leader.advance(2 * leader.times.leader_fallback_ms)
    assert not leader.library.leads
    term = leader.become_candidate("n3")
    assert [request.term for request in leader.take(f.RequestVote, "n3")][-1] == term


def test_two_windows_fit_in_a_connection():
    """After a refusal the frames of the earlier window may still be queued. A command has at most 4 MiB."""
    times = RaftTimes()
    assert 2 * (times.send_window_bytes + times.send_frame_bytes + (4 << 20)) < TransportLimits().outbound_bytes_max


def test_a_follower_is_not_caught_up_after_the_first_frame_of_a_backlog(bench: Bench):
    first = BASE[0] + 1
    bench.append(entries(first, first + 2, 2), term=2, commit=first + 5)
    assert bench.applied_index == first + 2
    assert bench.node.raft.unfit is CATCHING_UP
    bench.append(entries(first + 3, first + 5, 2), term=2, previous=(first + 2, 2), commit=first + 5)
    assert bench.node.raft.unfit is None


def test_a_follower_is_not_caught_up_before_its_new_leader_has_committed_anything(bench: Bench):
    first = BASE[0] + 1
    bench.append(entries(first, first + 2, 2), term=3, commit=first)
    assert bench.node.raft.unfit is CATCHING_UP, "the other two entries may have been acknowledged"
    bench.append(entries(first + 3, first + 3, 3), term=3, previous=(first + 2, 2), commit=first + 3)
    assert bench.node.raft.unfit is None
