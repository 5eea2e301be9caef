"""A state machine whose activity is sampled."""

from types import SimpleNamespace
from typing import Any

from prometheus_client import CollectorRegistry

from falconq_cluster.server.broker.jobs.workers import WorkerRegistry
from falconq_cluster.server.broker.room.waits import RoomWaits
from falconq_cluster.server.machine.commands.append import AppendMany, Part
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, SetConsumer
from falconq_cluster.server.machine.commands.deliver import SettleKind
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.node.monitoring.activity import Sampler
from falconq_cluster.server.node.monitoring.timings import Timings
from falconq_cluster.server.node.monitoring.workers import Workers
from falconq_cluster.server.telemetry import Metrics
from tests.unit.server.broker.manual_clock import ManualClock
from tests.unit.server.gateway.rig import Rig
from tests.unit.server.machine.dead_topics import lease, settle
from tests.unit.server.machine.helpers import Node


class Watched(Node):
    """A machine with a sampler, behind a gateway."""

    def __init__(self, rig: Rig, *, version: int | None = LATEST_VERSION) -> None:
        self.rig, self.clock = rig, ManualClock()
        self.raft = SimpleNamespace(is_serving=True, is_leader=True, term=1, elapsed_ms=lambda: self.elapsed_ms)
        self.workers = Workers(set, WorkerRegistry("n1", self.clock, 10), RoomWaits(self.clock), self.clock)
        self.registry = CollectorRegistry()
        self.timings = Timings(
            lambda: self.machine, self.raft, self.workers.named, Metrics(self.registry), consumers_max=10
        )
        self.sampler = Sampler(
            lambda: self.machine, self.raft, self.workers, self.timings, self.clock, series_max=8, long_job_ms=300_000
        )
        super().__init__(version=version)
        self.sampler.start()

    def apply(self, entry: bytes) -> Any:
        applied = super().apply(entry)
        self.timings.applied(applied)
        if applied.events:
            self.sampler.applied(applied.events)
        return applied

    def put(self, topic: str, count: int, **fields: int) -> None:
        self.command(AppendMany(0, topic, [Part(0, 0, count, pack_record(b"1") * count, **fields)], may_create=True))

    def subscribe(self, topic: str, consumer: str = "c") -> None:
        self.command(SetConsumer(0, topic, consumer, ConsumerSettings()))

    def work(self, topic: str, count: int, kind: SettleKind = SettleKind.ACK) -> None:
        settle(self, kind, *(offset for _, offset in lease(self, count, topic=topic)), topic=topic)

    def wait(self, seconds: int = 1) -> None:
        for _ in range(seconds):
            self.step(1000)
            self.clock.now_ms += 1000
            while self.clock.run_due():
                pass

    async def get(self, path: str, token: str = "of-admins", status: int = 200) -> Any:
        self.rig.node.sample = self.sampler.latest()
        url = f"{self.rig.url}/v1/cluster/{path}"
        async with self.rig.session.get(url, headers={"Authorization": f"Bearer {token}"}) as response:
            assert response.status == status, await response.text()
            return await response.json(content_type=None)

    async def consumer(self, topic: str) -> Any:
        [row] = (await self.get(f"consumers?topic={topic}&consumer=c"))["consumers"]
        return row
