"""A sick member costs its clients a second, and a cluster that is slow everywhere only slows down (P7, P30)."""

from contextlib import contextmanager
from functools import partial
from itertools import cycle
from random import Random

import pytest

from tests.sim.clients.failover import WAIT_MS_MAX, Failover
from tests.sim.faults.sickness import SICKNESSES, slow_syncs, stall, stick_disk, throttle
from tests.sim.world.time import US_PER_MS
from tests.unit.server.raft.quiet_cluster import QuietCluster

pytestmark = pytest.mark.rule("P30")

THREE, FIVE = ("n1", "n2", "n3"), ("n1", "n2", "n3", "n4", "n5")


@contextmanager
def formed(**changes):
    with QuietCluster.formed(**changes) as cluster:
        yield cluster, Failover(cluster.run_.cluster, cluster.run_.clients, Random(1))


def raft_of(host):
    return host.node.node.raft


def everywhere(cluster, sickness):
    cures = [sickness(cluster.run_.cluster, host) for host in cluster.hosts.values()]
    return lambda: [cure() for cure in cures]


@pytest.mark.parametrize("nodes", [THREE, FIVE], ids=["three", "five"])
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("sickness", SICKNESSES)
def test_a_sick_member_sends_its_clients_away_and_is_soon_ready_after_its_cure(sickness, role, nodes):
    with formed(nodes=nodes) as (cluster, failover):
        sick = cluster.leader if role == "leader" else cluster.followers[0]
        term, seen = raft_of(sick).term, []

        def infect():
            cure = SICKNESSES[sickness](cluster.run_.cluster, sick)
            for at_ms in range(3000, 6000, 100):
                cluster.world.at(at_ms * US_PER_MS, lambda: seen.append(bool(raft_of(sick).readiness())))
            return cure

        clients = failover.work_beside(sick, infect, 6000)
        waits_ms = {each.name: each.longest_us // US_PER_MS for each in clients}
        assert max(waits_ms.values()) <= WAIT_MS_MAX, waits_ms
        assert all(each.host is not sick for each in clients)
        assert set(seen) == {True}, "it was ready in between"
        assert raft_of(cluster.leader).term == term + (role == "leader")
        cluster.until(lambda: not raft_of(sick).readiness(), within_ms=3000)


@pytest.mark.parametrize("nodes", [("n1",), THREE], ids=["one", "three"])
@pytest.mark.parametrize(
    "sickness",
    [partial(slow_syncs, 700), partial(slow_syncs, 1000), partial(slow_syncs, 2000), partial(throttle, 20, 200)],
    ids=["syncs of 700 ms", "syncs of 1 s", "syncs of 2 s", "throttled"],
)
def test_a_cluster_that_is_slow_everywhere_keeps_its_leader_and_refuses_nothing(sickness, nodes):
    with formed(nodes=nodes) as (cluster, failover):
        term = raft_of(cluster.leader).term
        clients = failover.work_beside(cluster.leader, partial(everywhere, cluster, sickness), 30_000)
        assert [each.error_count for each in clients] == [0, 0, 0]
        assert min(each.served_count for each in clients) >= 3
        assert raft_of(cluster.leader).term == term


@pytest.mark.parametrize("sync_ms", [700, 1000, 2000])
@pytest.mark.parametrize("after_ms", [3000, 3400, 4700])
def test_members_whose_disks_are_all_slow_elect_a_new_leader(sync_ms, after_ms):
    with formed(nodes=FIVE) as (cluster, _):
        everywhere(cluster, partial(slow_syncs, sync_ms))
        cluster.run_.clients.publish(cluster.leader, lambda _: None, deadline_ms=10_000)
        cluster.run(after_ms)
        cluster.run_.cluster.crash(cluster.leader, restart=False)
        live = cluster.run_.cluster.live_hosts()
        cluster.until(lambda: any(raft_of(host).is_leader for host in live), within_ms=2000 + 8 * sync_ms)


def test_a_slow_member_that_the_majority_needs_keeps_serving():
    with formed() as (cluster, failover):
        slow, gone = cluster.followers
        cluster.run_.cluster.crash(gone, restart=False)
        cluster.hosts.pop(gone.name)
        cluster.run(1500)
        clients = failover.work_beside(slow, partial(slow_syncs, 1000, cluster.run_.cluster, slow), 10_000)
        assert [each.error_count for each in clients] == [0, 0, 0]


def test_round_trips_of_half_a_second_cause_no_error():
    with formed() as (cluster, failover):

        def infect():
            for source in cluster.hosts:
                for target in cluster.hosts.keys() - {source}:
                    cluster.network.link(source, target).latency_us = 250 * US_PER_MS
            return lambda: None

        clients = failover.work_beside(cluster.followers[0], infect, 15_000)
        assert [each.error_count for each in clients] == [0, 0, 0]


def test_one_slow_sync_and_a_short_pause_send_no_client_away():
    with formed() as (cluster, failover):
        host = cluster.followers[0]

        def infect():
            cluster.world.at(500 * US_PER_MS, slow_syncs(700, cluster.run_.cluster, host))
            cluster.world.at(3000 * US_PER_MS, partial(cluster.run_.cluster.pause, host, 700 * US_PER_MS))
            return lambda: None

        assert [each.error_count for each in failover.work_beside(host, infect, 6000)] == [0, 0, 0]


def one_longer_stall(random):
    """Eight stalls of about 150 ms are followed by one of about 450 ms."""
    lengths_ms = [150] * 8 + [450]
    random.shuffle(lengths_ms)
    return ((ms + random.randint(-20, 20), random.randint(30, 50)) for ms in cycle(lengths_ms))


def random_stalls(random):
    while True:
        yield random.randint(50, 400), random.randint(20, 200)


def bad_seconds(random):
    while True:
        for _ in range(4):
            yield random.randint(150, 250), random.randint(10, 40)
        yield 0, random.randint(1000, 6000)


def long_stalls(random):
    while True:
        yield random.randint(800, 3000), random.randint(100, 1000)


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize(
    ("noise", "is_common"),
    [
        (one_longer_stall, True),
        (one_longer_stall, False),
        (random_stalls, True),
        (random_stalls, False),
        (bad_seconds, False),
        (long_stalls, True),
    ],
)
def test_members_that_all_stall_irregularly_never_take_themselves_for_sick(noise, is_common, seed):
    with formed() as (cluster, failover):
        hosts, random, verdicts = list(cluster.hosts.values()), Random(seed), set()
        for host in hosts:
            slow_syncs(40, cluster.run_.cluster, host)  # So many stalls begin during a sync.

        def infect():
            groups = [hosts] if is_common else [[host] for host in hosts]
            cures = [stall(noise(random), cluster.run_.cluster, group) for group in groups]
            for at_ms in range(0, 30_000, 20):
                cluster.world.at(at_ms * US_PER_MS, lambda: verdicts.update(raft_of(host).unfit for host in hosts))
            return lambda: [cure() for cure in cures]

        term = raft_of(cluster.leader).term
        clients = failover.work_beside(cluster.followers[0], infect, 30_000)
        assert verdicts == {None}
        if noise is not long_stalls:  # Those outlast `leader_fallback_ms`, and so cost the leader its place.
            assert [each.error_count for each in clients] == [0, 0, 0]
            assert raft_of(cluster.leader).term == term
        assert min(each.served_count for each in clients) >= 3


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_throttled_member_is_slow_but_refuses_nothing(role):
    with formed() as (cluster, failover):
        host = cluster.leader if role == "leader" else cluster.followers[0]
        clients = failover.work_beside(host, partial(throttle, 20, 250, cluster.run_.cluster, host), 10_000)
        assert [each.error_count for each in clients] == [0, 0, 0]
        assert max(each.longest_us for each in clients) <= WAIT_MS_MAX * US_PER_MS


def test_a_node_whose_disk_hangs_refuses_even_if_no_other_can_do_better():
    with formed(nodes=("n1",)) as (cluster, _):
        host = cluster.leader
        cure = stick_disk(cluster.run_.cluster, host)
        cluster.run_.clients.publish(host, lambda _: None, deadline_ms=10_000)
        cluster.run(5000)
        assert raft_of(host).readiness() == ["a write to the disk does not finish: check the disk"]
        cure()
        cluster.until(lambda: not raft_of(host).readiness(), within_ms=1500)


def test_a_follower_behind_a_slow_link_measures_its_lag_in_time_and_so_does_the_leader():
    with formed(message_bytes_max=4000) as (cluster, _):
        leader, (slow, other) = cluster.leader, cluster.followers
        link = cluster.network.link(leader.name, slow.name)
        link.bytes_per_s, lags_ms, reasons = 10_000, [], []
        cluster.network.link(other.name, slow.name).bytes_per_s = 10_000  # Otherwise the other follower would lead.
        for _ in range(12):
            for _ in range(10):
                cluster.run_.clients.publish(leader, lambda _: None, deadline_ms=10_000)
                cluster.run(50)
            lags_ms.append(raft_of(leader).lag_ms(slow.name))
            reasons.append(raft_of(slow).readiness())
        assert lags_ms == sorted(lags_ms)
        assert lags_ms[-1] > 3000
        assert reasons[0] == raft_of(other).readiness() == []
        assert all("lag_ms_max" in reason for [reason] in reasons[7:])
        link.bytes_per_s = 10**8
        cluster.until(lambda: not raft_of(slow).readiness(), within_ms=30_000)


@pytest.mark.parametrize("change", ["handover", "kill"])
def test_a_lagging_follower_stays_unready_through_a_change_of_leader_until_it_has_caught_up(change):
    with formed(message_bytes_max=4000) as (cluster, _):
        leader, (slow, other) = cluster.leader, cluster.followers
        links = [cluster.network.link(host.name, slow.name) for host in (leader, other)]
        for link in links:
            link.bytes_per_s = 10_000
        for _ in range(200):
            cluster.run_.clients.publish(leader, lambda _: None, deadline_ms=10_000)
            cluster.run(50)
        if change == "kill":
            cluster.run_.cluster.crash(leader, restart=False)
        else:
            raft_of(leader).transfer_leadership(lambda _: None)
        ready_at_ms = []
        for at_ms in range(0, 15_000, 20):
            ready_at_ms += [] if raft_of(slow).readiness() else [at_ms]
            cluster.run(20)
        assert raft_of(other).leads
        assert raft_of(slow).applied_index < raft_of(other).applied_index
        assert ready_at_ms == []
        for link in links:
            link.bytes_per_s = 10**8
        cluster.until(lambda: not raft_of(slow).readiness(), within_ms=30_000)
