"""A node that is cut off says so at once. An election, a slow link and a stalled loop cause no error (P6, P10)."""

from collections.abc import Callable
from itertools import product

import pytest

from tests.sim.clients.publishers import DONE, OPEN, REFUSED, TOPICS, UNKNOWN, Request
from tests.sim.world.cluster import Host
from tests.sim.world.time import US_PER_MS
from tests.unit.server.raft.quiet_cluster import QuietCluster

pytestmark = pytest.mark.rule("P6")

THREE, FIVE = ("n1", "n2", "n3"), ("n1", "n2", "n3", "n4", "n5")
NOTICE_MS = 700
"""This leaves a client time to retry at another node within a second."""


def begin_publish(cluster: QuietCluster, host: Host) -> Request:
    cluster.run_.clients.publish(host, lambda _: None, deadline_ms=10_000)
    return cluster.run_.clients.ledger.requests[-1]


def create_topics(cluster: QuietCluster) -> int:
    """Returns the number of publishes that this took. A follower holds back a publish to a topic that it lacks."""
    count = 0
    while not all(name in cluster.node(cluster.leader.name).node.machine.state.topics for name in TOPICS):
        cluster.publish_many(1)
        count += 1
    return count


def is_cut_off(cluster: QuietCluster, host: Host) -> bool:
    return cluster.node(host.name).node.driver.contact.is_cut_off


@pytest.mark.parametrize("nodes", [THREE, FIVE], ids=["three", "five"])
@pytest.mark.parametrize("how", ["leader", "follower", "leader at rest", "follower at rest", "leader that still hears"])
def test_a_node_that_is_cut_off_ends_its_writes_and_never_sends_them_again(nodes: tuple[str, ...], how: str):
    with QuietCluster.formed(nodes=nodes) as cluster:
        first_count = create_topics(cluster)
        cluster.run(3210 if "at rest" in how else 100)
        host = cluster.leader if how.startswith("leader") else cluster.followers[0]
        others = [each for each in cluster.hosts.values() if each is not host]
        if "still hears" in how:
            for other in others:
                cluster.network.block(host.name, other.name)
        else:
            cluster.isolate(host)
        early = begin_publish(cluster, host)
        cluster.run(NOTICE_MS)
        assert early.state == UNKNOWN
        assert cluster.node(host.name).node.raft.readiness()
        assert not any(is_cut_off(cluster, other) for other in others)
        late = begin_publish(cluster, host)
        cluster.run(1)
        assert late.state == REFUSED
        assert cluster.publish(others[0]).state == DONE
        cluster.run(4500)  # Its connections time out with what they hold, long before the first publish expires.
        assert is_cut_off(cluster, host)

        cluster.heal()
        cluster.until(lambda: not cluster.node(host.name).node.raft.readiness())
        assert cluster.publish(host).state == DONE
        topics = dict.values(cluster.node(host.name).node.machine.state.topics)
        assert sum(topic.retained_count for topic in topics) == first_count + 2


def test_a_follower_that_is_cut_off_together_with_its_leader_notices_it_as_soon():
    with QuietCluster.formed(nodes=FIVE) as cluster:
        create_topics(cluster)
        cluster.run(100)
        pair, others = [cluster.leader, cluster.followers[0]], cluster.followers[1:]
        cut(cluster, pair, others)
        requests = [begin_publish(cluster, host) for host in pair]
        cluster.run(NOTICE_MS + 50)
        assert [request.state for request in requests] == [UNKNOWN, UNKNOWN]
        for _ in range(20):  # Meanwhile the leader steps down.
            cluster.run(50)
            assert [is_cut_off(cluster, host) for host in (*pair, *others)] == [True, True, False, False, False]
        cluster.heal()
        cluster.until(lambda: not any(is_cut_off(cluster, host) for host in pair))
        assert cluster.publish(pair[1]).state == DONE


@pytest.mark.parametrize("nodes", [THREE, FIVE], ids=["three", "five"])
def test_a_follower_that_reaches_all_but_its_leader_is_cut_off(nodes: tuple[str, ...]):
    with QuietCluster.formed(nodes=nodes) as cluster:
        create_topics(cluster)
        cluster.run(100)
        leader, host = cluster.leader, cluster.followers[0]
        cut(cluster, [leader], [host])
        request = begin_publish(cluster, host)
        cluster.run(NOTICE_MS + 100)
        assert request.state == OPEN, "TCP needs 600 ms for a packet that is lost twice"
        cluster.run(180)
        assert request.state == UNKNOWN
        for _ in range(20):  # Meanwhile the others refuse its pre-votes.
            cluster.run(50)
            assert [each for each in cluster.hosts.values() if is_cut_off(cluster, each)] == [host]
        cluster.run_.cluster.crash(leader, restart=False)
        cluster.until(lambda: not is_cut_off(cluster, host))
        assert cluster.publish(host).state == DONE


def cut(cluster: QuietCluster, some: list[Host], others: list[Host]) -> None:
    for one, other in product(some, others):
        cluster.network.block(one.name, other.name)
        cluster.network.block(other.name, one.name)


def lose_leader(cluster: QuietCluster) -> list[Host]:
    followers = cluster.followers
    cluster.isolate(cluster.leader)
    return followers


def deafen_leader(cluster: QuietCluster) -> list[Host]:
    for host in cluster.followers:
        cluster.network.block(host.name, cluster.leader.name)
    return cluster.followers


def kill_leader(cluster: QuietCluster) -> list[Host]:
    followers = cluster.followers
    cluster.run_.cluster.crash(cluster.leader, restart=False)
    return followers


def kill_leader_while_the_others_stall(cluster: QuietCluster) -> list[Host]:
    host, *others = kill_leader(cluster)
    for other in others:
        cluster.run_.cluster.pause(other, 500 * US_PER_MS)
    return [host]


def lose_leader_over_slow_links(cluster: QuietCluster) -> list[Host]:
    for source in cluster.hosts:
        for target in cluster.hosts.keys() - {source}:
            cluster.network.link(source, target).latency_us = 120 * US_PER_MS
    return lose_leader(cluster)


def lose_leader_while_disks_hang(cluster: QuietCluster) -> list[Host]:
    for host in cluster.followers:
        host.speed.hung_until_us = cluster.world.now_us + 2000 * US_PER_MS
    return lose_leader(cluster)


def stall(chosen: Callable[[QuietCluster], list[Host]]) -> Callable[[QuietCluster], list[Host]]:
    def trouble(cluster: QuietCluster) -> list[Host]:
        for host in chosen(cluster):
            cluster.world.at(US_PER_MS // 10, lambda host=host: cluster.run_.cluster.pause(host, 2000 * US_PER_MS))
        return list(cluster.hosts.values())

    return trouble


TROUBLES = {
    "a silent leader": lose_leader,
    "a leader that hears nothing": deafen_leader,
    "a killed leader": kill_leader,
    "a killed leader and a short stall": kill_leader_while_the_others_stall,
    "an election over slow links": lose_leader_over_slow_links,
    "an election while disks hang": lose_leader_while_disks_hang,
    "a stalled leader": stall(lambda cluster: [cluster.leader]),
    "a stalled follower": stall(lambda cluster: cluster.followers[:1]),
    "a stall of all": stall(lambda cluster: list(cluster.hosts.values())),
}


@pytest.mark.parametrize("nodes", [THREE, FIVE], ids=["three", "five"])
@pytest.mark.parametrize("trouble", TROUBLES)
def test_trouble_that_passes_causes_no_error(nodes: tuple[str, ...], trouble: str):
    with QuietCluster.formed(nodes=nodes) as cluster:
        create_topics(cluster)
        hosts = TROUBLES[trouble](cluster)
        requests = [begin_publish(cluster, host) for host in hosts]

        def have_ended() -> bool:
            assert not any(is_cut_off(cluster, host) for host in hosts)
            return all(request.state != OPEN for request in requests)

        cluster.until(have_ended, within_ms=9000)
        assert {request.state for request in requests} == {DONE}


@pytest.mark.parametrize("via", ["leader", "follower"])
def test_frames_that_take_seconds_on_a_narrow_link_cause_no_error(via: str):
    with QuietCluster.formed(bytes_per_s=100_000, message_bytes_max=100_000) as cluster:
        host, began_us = cluster.leader if via == "leader" else cluster.followers[0], cluster.world.now_us
        requests = [begin_publish(cluster, host) for _ in range(5)]
        cluster.until(lambda: all(request.state != OPEN for request in requests), within_ms=10_000)
        assert {request.state for request in requests} == {DONE}
        assert cluster.world.now_us - began_us > 2 * NOTICE_MS * US_PER_MS


def test_a_follower_does_not_blame_the_leader_for_its_own_stall():
    with QuietCluster.formed() as cluster:
        host = cluster.followers[0]
        node = cluster.node(host.name).node
        cluster.until(lambda: not node.raft.readiness())
        cluster.run_.cluster.pause(host, 2000 * US_PER_MS)
        cluster.run(1999)
        assert node.raft.readiness() == [], "a timer may run before the node reads its sockets"
        cluster.run(1000)
        assert node.raft.readiness() == []
