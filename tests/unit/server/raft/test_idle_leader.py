"""An idle leader rests, and nothing waits for it."""

from collections.abc import Iterator
from functools import partial
from itertools import pairwise

import pytest

from falconq_cluster.server.raft.driver import RaftDriver
from falconq_cluster.server.raft.frames import Frame, Keepalive
from falconq_cluster.server.raft.times import RaftTimes
from tests.sim.clients.publishers import DONE, Request
from tests.unit.server.raft.quiet_cluster import QuietCluster


@pytest.fixture
def cluster() -> Iterator[QuietCluster]:
    """One whose leader has rested for a while."""
    with QuietCluster.formed() as formed:
        formed.until(lambda: leader_of(formed).rest.is_throttled)
        formed.run(1000)
        yield formed


def leader_of(cluster: QuietCluster) -> RaftDriver:
    return cluster.node(cluster.leader.name).node.driver


def test_an_idle_cluster_keeps_its_leader_with_a_third_of_the_frames(cluster: QuietCluster) -> None:
    library, before = leader_of(cluster).core.library, cluster.network.frame_count
    term = library.term
    cluster.run(20_000)
    assert (library.leads, library.term) == (True, term)
    assert cluster.network.frame_count - before < 20 * 100 / 3


def test_a_publish_waits_for_no_heartbeat_and_ends_the_rest(cluster: QuietCluster) -> None:
    began_us = cluster.world.now_us
    cluster.publish_many(1)
    assert cluster.world.now_us - began_us < 5000
    cluster.run(110)
    assert not leader_of(cluster).rest.is_throttled


def test_a_sole_member_leads_before_its_first_heartbeat() -> None:
    with QuietCluster.started(nodes=("n1",)) as cluster:
        cluster.run(RaftTimes().heartbeat_ms - 10)
        assert cluster.node("n1").node.raft.is_leader


def test_a_sole_member_beats_less_often_even_while_its_log_grows() -> None:
    with QuietCluster.formed(nodes=("n1",)) as cluster:
        leader, due_ms = leader_of(cluster), set()
        cluster.run(200)
        for _ in range(50):
            cluster.publish_many(1)
            cluster.run(20)
            due_ms.add(leader.beat_timer.due_ms)
    assert {later - earlier for earlier, later in pairwise(sorted(due_ms))} == {leader.rest.interval_ms}


def test_a_linearizable_read_waits_for_no_heartbeat(cluster: QuietCluster) -> None:
    told: list[int | None] = []
    leader = leader_of(cluster)
    cluster.run_.cluster.run_as(cluster.leader, lambda: leader.ask_read_index(told.append))
    cluster.run(5)
    assert told == [leader.core.library.commit_index]


def test_there_is_no_rest_while_a_member_is_silent(cluster: QuietCluster) -> None:
    cluster.isolate(cluster.followers[0])
    for _ in range(8):
        cluster.run(450)
        assert not leader_of(cluster).rest.is_throttled


@pytest.mark.parametrize("later_ms", range(0, 900, 150))
def test_a_resting_leader_that_is_cut_off_steps_down_in_time(cluster: QuietCluster, later_ms: int) -> None:
    cluster.run(later_ms)
    core = leader_of(cluster).core
    cluster.isolate(cluster.leader)
    cluster.until(lambda: not core.library.leads, within_ms=core.times.leader_fallback_ms + core.times.heartbeat_ms)


def test_a_resting_leader_stays_when_elections_take_longer_than_its_fallback(monkeypatch: pytest.MonkeyPatch) -> None:
    patient = partial(RaftTimes, election_timeout_min_ms=1500, election_timeout_max_ms=1600, leader_fallback_ms=300)
    monkeypatch.setattr("tests.sim.world.nodes.RaftTimes", patient)
    with QuietCluster.formed() as cluster:
        leader = leader_of(cluster)
        term = leader.core.library.term
        cluster.run(20_000)
        assert (leader.rest.is_throttled, leader.core.library.term) == (True, term)


def test_a_publish_that_came_before_the_first_keepalive_goes_on_with_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without log time a follower makes no command, and on an idle cluster nothing else would wake it."""
    receive = RaftDriver.frame_received

    def all_but_keepalives(driver: RaftDriver, peer: str, frame: Frame) -> None:
        if not isinstance(frame, Keepalive):
            receive(driver, peer, frame)

    monkeypatch.setattr(RaftDriver, "frame_received", all_but_keepalives)
    with QuietCluster.formed() as cluster:
        cluster.run(20)
        follower = cluster.followers[0]
        assert cluster.node(follower.name).node.raft.log_time_ms() == 0
        answers: list[Request] = []
        cluster.run_.clients.publish(follower, answers.append, deadline_ms=3000)
        cluster.run(5)
        monkeypatch.undo()
        cluster.run(100)
        assert [answer.state for answer in answers] == [DONE]


def test_a_publish_that_found_the_leader_silent_goes_on_when_it_is_heard_before_the_next_step(
    cluster: QuietCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    follower = cluster.followers[0]
    driver = cluster.node(follower.name).node.driver
    held: list[tuple[str, Frame]] = []
    monkeypatch.setattr(driver, "frame_received", lambda peer, frame: held.append((peer, frame)))
    monkeypatch.setattr(driver, "request_step", lambda: None)
    monkeypatch.setattr(driver.contact, "_has_contact", lambda _: True)  # The other follower still answers.
    cluster.until(lambda: driver.live_leader is None)
    answers: list[Request] = []
    cluster.run_.clients.publish(follower, answers.append, deadline_ms=3000)
    cluster.run(2)
    monkeypatch.undo()
    for peer, frame in held:
        cluster.run_.cluster.run_as(follower, partial(driver.frame_received, peer, frame))
    cluster.run(100)
    assert [answer.state for answer in answers] == [DONE]
