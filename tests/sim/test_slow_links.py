"""The followers replace a leader whose network is slow, and no other slow link causes an election (P7)."""

from functools import partial
from itertools import permutations

import pytest

from tests.sim.clients.publishers import DONE
from tests.sim.test_sick_members import FIVE, THREE, formed, raft_of
from tests.sim.world.time import US_PER_MS

pytestmark = pytest.mark.rule("P7")

MEGABIT, SICK_MS = 125_000, 6000
WAIT_MS_MAX = 2000
"""A lag must first build up, so a slow link costs more than other faults. `make partitions` allows it 2.5 s."""


def narrow(cluster, hosts, origin, bytes_per_s=MEGABIT, ms=SICK_MS):
    """Limits all links of these hosts while `origin` takes ten publishes a second, and returns the cure."""
    names = {host.name for host in hosts}
    links = [cluster.network.link(*ends) for ends in permutations(cluster.hosts, 2) if names.intersection(ends)]
    for link in links:
        link.bytes_per_s = bytes_per_s
    for at_ms in range(0, ms, 100):
        publish = partial(cluster.run_.clients.publish, origin, lambda _: None, deadline_ms=10_000)
        cluster.world.at(at_ms * US_PER_MS, publish)
    return lambda: [setattr(link, "bytes_per_s", 10**8) for link in links]


def loaded(nodes=THREE, bytes_per_s=MEGABIT):
    """The publishes of `narrow` need three times this rate."""
    return formed(nodes=nodes, message_bytes_max=bytes_per_s * 6 // 10, segment_bytes=1 << 20)


def terms(cluster):
    return {raft_of(host).term for host in cluster.hosts.values()}


@pytest.mark.parametrize("nodes", [THREE, FIVE], ids=["three", "five"])
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_member_with_a_slow_network_sends_its_clients_to_a_sound_leader(role, nodes):
    with loaded(nodes) as (cluster, failover):
        sick, origin = cluster.leader if role == "leader" else cluster.followers[0], cluster.followers[-1]
        term, seen = raft_of(sick).term, []

        def infect():
            for at_ms in range(0, SICK_MS, 100):
                cluster.world.at(at_ms * US_PER_MS, lambda: seen.append(bool(raft_of(sick).readiness())))
            return narrow(cluster, [sick], origin)

        clients = failover.work_beside(sick, infect, SICK_MS)
        assert max(each.longest_us for each in clients) <= WAIT_MS_MAX * US_PER_MS
        assert all(each.host is not sick for each in clients)
        assert seen == sorted(seen), "it was ready in between"
        assert seen[35], "it was still ready after 3.5 s"
        cluster.until(lambda: not raft_of(sick).readiness(), within_ms=3000)
        assert terms(cluster) == {term + (role == "leader")}


def test_beside_one_slow_link_the_member_leads_that_does_not_need_it():
    with loaded() as (cluster, _):
        leader, (far, other) = cluster.leader, cluster.followers
        cluster.run(500)
        narrow(cluster, [], other)
        cluster.network.link(leader.name, far.name).bytes_per_s = MEGABIT
        cluster.run(SICK_MS)
        assert cluster.leader is other
        assert [raft_of(host).readiness() for host in cluster.hosts.values()] == [[], [], []]


def test_a_load_that_follows_the_leader_does_not_drive_it_from_node_to_node():
    with loaded() as (cluster, _):
        (term,) = terms(cluster)
        for _ in range(3):
            cluster.run(500)
            cure = narrow(cluster, [cluster.leader], cluster.followers[0])
            cluster.run(SICK_MS)
            cure()
            cluster.until(lambda: not any(raft_of(host).readiness() for host in cluster.hosts.values()))
        assert terms(cluster) == {term + 1}


def test_a_replaced_leader_is_not_ready_while_its_writes_would_wait_behind_its_old_entries():
    with loaded() as (cluster, _):
        sick = cluster.leader
        cluster.run(500)
        narrow(cluster, [sick], sick, ms=0)
        for _ in range(30):
            cluster.run_.clients.publish(sick, lambda _: None, deadline_ms=10_000)
        cluster.run(1500)
        assert cluster.leader is not sick
        cluster.until(lambda: not raft_of(sick).readiness(), within_ms=30_000)
        assert cluster.publish(sick, deadline_ms=1500).state == DONE


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("megabits", [1, 10])
def test_a_cluster_whose_links_are_all_too_narrow_keeps_its_leader(megabits, role):
    with loaded(bytes_per_s=megabits * MEGABIT) as (cluster, _):
        before, origin = terms(cluster), cluster.leader if role == "leader" else cluster.followers[0]
        narrow(cluster, cluster.hosts.values(), origin, megabits * MEGABIT)
        cluster.until(lambda: any(host.node.node.driver.core.pace.is_leader_far() for host in cluster.followers))
        cluster.run(SICK_MS)
        assert terms(cluster) == before


def test_a_link_that_stalls_now_and_then_causes_no_election():
    with formed() as (cluster, _):
        before = terms(cluster)
        for stall_ms in (400, 700, 1500):
            for ends in permutations([cluster.leader.name, cluster.followers[0].name]):
                cluster.network.link(*ends).stalled_until_us = cluster.world.now_us + stall_ms * US_PER_MS
                cluster.run(stall_ms + 2500)
        assert terms(cluster) == before
