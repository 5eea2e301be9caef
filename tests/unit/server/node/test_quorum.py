"""A node may stop only while a majority of the members can acknowledge writes without it."""

import pytest
from prometheus_client import CollectorRegistry

from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.node.monitoring.gossip import REPORT_MS, Bulletins
from falconq_cluster.server.node.monitoring.history import History
from falconq_cluster.server.node.monitoring.member_report import Vitals
from falconq_cluster.server.node.monitoring.workers import Workers
from falconq_cluster.server.node.status import NodeReport
from falconq_cluster.server.raft.view import NodeView
from falconq_cluster.server.telemetry import Metrics
from tests.sim.world.time import US_PER_S
from tests.unit.server.raft.quiet_cluster import QuietCluster


class Members:
    """Three simulated nodes that exchange their reports: the leader, a healthy follower, and the patient."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.leader, self.healthy, self.patient = cluster.leader, *cluster.followers
        self.status = {}
        for host in cluster.hosts.values():
            self.start_reports(host)
        cluster.run(2 * REPORT_MS)
        assert [self.needed(host) for host in cluster.hosts.values()] == [""] * 3

    def start_reports(self, host):
        node, clock = host.node.node, host.process.clock
        history = History(host.name, clock, lambda event, **_: None, lambda: (0, 0))
        vitals = Vitals(node, Metrics(CollectorRegistry(), shard=FIRST_SHARD), clock, None)
        mailbox, workers = node.driver.core.mailbox, Workers(dict, node.engine.workers, node.engine.room_waits, clock)
        bulletins = Bulletins(history, mailbox, send=node.raft.send, report=vitals.report, workers=workers, clock=clock)
        history.watch(node.raft)
        bulletins.start()
        self.status[host.name] = NodeReport(node, {}, history, bulletins, sampler=None)

    def needed(self, host):
        return "; ".join(self.status[host.name].needed())

    def assert_both_others_are_needed(self, why):
        for host in (self.leader, self.healthy):
            assert f"{self.patient.name} {why}" in self.needed(host)

    def hang_disk(self):
        self.patient.speed.hung_until_us = self.cluster.world.now_us + 60 * US_PER_S
        self.cluster.publish_many(1)


@pytest.fixture
def members():
    with QuietCluster.formed(flush_entries=5, journal_keep_entries=0) as cluster:
        yield Members(cluster)


def test_a_member_whose_sync_hangs_is_not_ready_and_does_not_count_until_it_recovers(members):
    members.hang_disk()
    members.cluster.run(2 * REPORT_MS)
    assert not members.status[members.patient.name].ready()[0]
    members.assert_both_others_are_needed("is not ready: the disk is stuck")
    assert not members.needed(members.patient)
    members.patient.speed.hung_until_us = 0
    members.cluster.until(lambda: not members.needed(members.leader) and not members.needed(members.healthy))


def test_a_member_of_the_first_release_does_not_report_its_hung_disk_and_still_does_not_count(members, monkeypatch):
    monkeypatch.setattr(NodeView, "readiness", lambda _view: [])
    members.hang_disk()
    members.cluster.run(5 * REPORT_MS)
    members.assert_both_others_are_needed("has not applied entries")


def test_a_member_that_is_stuck_in_a_snapshot_does_not_count(members):
    cluster, patient = members.cluster, members.patient
    cluster.run_.cluster.crash(patient, restart=False)
    cluster.publish_many(30)
    cluster.run_.cluster.start(patient)
    members.start_reports(patient)
    cluster.until(lambda: patient.node.node.driver.installing.is_installing)
    patient.speed.hung_until_us = cluster.world.now_us + 60 * US_PER_S
    cluster.run(2 * REPORT_MS)
    members.assert_both_others_are_needed("is not ready")


def test_a_restarted_member_does_not_count_by_the_report_of_its_earlier_process(members):
    cluster, patient = members.cluster, members.patient
    cluster.run_.cluster.crash(patient, restart=False)
    cluster.run(20)
    cluster.run_.cluster.start(patient)
    cluster.until(
        lambda: all(
            cluster.network.is_connected(patient.name, h.name) for h in cluster.hosts.values() if h is not patient
        )
    )
    members.assert_both_others_are_needed("has not reported")


def test_a_frozen_member_does_not_count_although_its_connections_are_open(members):
    members.cluster.run_.cluster.pause(members.patient, 60 * US_PER_S)
    members.cluster.run(2900)
    members.assert_both_others_are_needed("has not reported")


def test_a_member_that_is_about_to_stop_does_not_count(members):
    members.patient.node.node.raft.is_draining = True
    members.cluster.run(2 * REPORT_MS)
    members.assert_both_others_are_needed("is not ready: the node is stopping")


def test_a_member_without_disk_space_does_not_count_unless_messages_are_refused_already(members):
    members.patient.node.node._disk_space_changed(True)
    members.cluster.run(2 * REPORT_MS)
    members.assert_both_others_are_needed("is low on disk space")
    members.healthy.node.node._disk_space_changed(True)
    members.cluster.run(2 * REPORT_MS)
    assert not members.needed(members.healthy)


def test_healthy_members_count_all_the_time_under_load(members):
    for _ in range(60):
        members.cluster.publish_many(1)
        members.cluster.run(100)
        assert [members.needed(host) for host in members.cluster.hosts.values()] == [""] * 3


def test_the_leader_is_needed_while_its_followers_do_not_reach_each_other(members):
    cluster, one, other = members.cluster, *sorted((members.healthy.name, members.patient.name))
    cluster.network.block(one, other)
    cluster.network.block(other, one)
    cluster.network.cut(one, other)
    cluster.run(2 * REPORT_MS)
    assert all(status.ready()[0] for status in members.status.values())
    assert f"{one} and {other} are not connected" in members.needed(members.leader)
    cluster.heal()
    cluster.until(lambda: not members.needed(members.leader), within_ms=20_000)
