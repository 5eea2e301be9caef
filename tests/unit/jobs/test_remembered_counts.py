"""A follower forgets a flow's counts when its steps change without an event for them: by a snapshot, or by a move."""

import asyncio

import pytest
from msgspec.structs import replace

from falconq_cluster.client import Reject
from falconq_cluster.server.broker.api.message import LookupRequest, MessageId
from falconq_cluster.server.broker.api.steps import StepCounts, StepsRequest
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.jobs import tallies
from falconq_cluster.server.machine.commands.codec import Command, encode_command, encode_entry
from falconq_cluster.server.machine.commands.directory import ChangeDirectory, Home, Layout, Shard, ShardState
from tests.unit.jobs import memory_node
from tests.unit.jobs.album import ADMIN, Album
from tests.unit.server.broker.loopback import Loopback

COUNT = 200


class Follower:
    """It has the log of the node in memory, and applies that only when it is told to."""

    def __init__(self, album, leader, first):
        self.album, self.first, self.log = album, first, Loopback("n2")
        self.log.committed = leader.committed
        self.member = self.log["n2"]
        self.broker = Broker(self.member.engine, asyncio.get_running_loop())
        self.member.apply()

    async def counts(self):
        job = LookupRequest(topic=self.album.albums, id=MessageId.of(self.first), deadline_ms=3_600_000)
        return (await self.broker.steps.summary(StepsRequest(job=job, check_topic=lambda _: None))).stages["photos"]

    def change_directory(self, *entries):
        machine, command = self.member.machine, encode_command(Command("", 0, 0, [ChangeDirectory(0, entries)]))
        entry = self.log.committed[-1][0], encode_entry(command, machine.log_time_ms, machine.elapsed_ms)
        self.log.committed = [*self.log.committed[: self.member.applied_index], entry]
        self.member.apply()


@pytest.fixture
async def follower(monkeypatch):
    """It has counted a flow of several segments. Half of the steps have succeeded, and the others are dead."""
    leaders, start = [], memory_node._running_cluster
    monkeypatch.setattr(memory_node, "_running_cluster", lambda given: (leaders.append(start(given)), leaders[0])[1])
    monkeypatch.setattr(tallies, "SEGMENT_WORK", 20)
    with memory_node.memory_node(admin_token=ADMIN) as address:
        album = Album([address], "albums")
        with album.client as client:
            client.put_topic("photos", {"workQueue": True})
            first = client.publish(album.albums, "album", keep_outcome_ms="1h").id
            client.forward(album.albums, "c", [album.take(album.albums)[0].lease.id], "photos", range(COUNT))
            leases = [each.lease.id for each in album.take("photos", COUNT)]
            client.settle("photos", "c", ack=leases[: COUNT // 2], reject=[*map(Reject, leases[COUNT // 2 :])])
            made = Follower(album, leaders[0], first)
            assert await made.counts() == StepCounts(COUNT, succeeded=100, failed=100, dead=100)
            yield made


async def test_counts_are_right_after_a_snapshot(follower):
    album = follower.album
    album.client.retry_flow(album.albums, follower.first)
    album.client.settle("photos", "c", ack=[each.lease.id for each in album.take("photos", 100)])
    follower.member.jump(len(follower.log.committed))
    assert await follower.counts() == StepCounts(COUNT, succeeded=COUNT)


async def test_counts_are_right_after_a_move_of_the_steps_to_another_shard(follower):
    shards = [Shard(0, f"s{number}", number, ShardState.ACTIVE, name) for number, name in enumerate(("c", "other"))]
    follower.change_directory(Layout(0, "c", 0), *shards, Home(0, "albums", 0), Home(0, "photos", 0))
    assert (await follower.counts()).succeeded == 100
    follower.change_directory(replace(follower.member.machine.state.directory.home("photos"), shard=1))
    assert await follower.counts() == StepCounts(COUNT, unknown=COUNT)
