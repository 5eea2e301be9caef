"""The awaited face of the broker over a loopback cluster, for tests."""

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.publish import Published
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.machine.format.topic_rows import TopicRow
from falconq_cluster.server.machine.state.state import new_topic
from falconq_cluster.server.machine.stored_settings import TopicConfig
from tests.publishing import SentMessage, batch_of
from tests.unit.server.broker.loopback import Loopback
from tests.unit.server.broker.manual_clock import START_MS


class Rig:
    """Services over a cluster that moves while they wait."""

    def __init__(self, *names: str, limits: BrokerLimits | None = None) -> None:
        self.cluster = Loopback(*names, leader="n1", limits=limits)
        loop = asyncio.get_running_loop()
        self.services = {name: Broker(node.engine, loop) for name, node in self.cluster.nodes.items()}
        self.cluster.settle()

    async def run[T](self, work: Coroutine[Any, Any, T], *, advance_ms: int = 0) -> T:
        task = asyncio.ensure_future(work)
        for _ in range(10):
            await asyncio.sleep(0)
            self.cluster.settle()
        if advance_ms:
            self.cluster.advance(advance_ms)
        async with asyncio.timeout(60):
            return await task

    @property
    def deadline_ms(self) -> int:
        return self.cluster.clock.now_ms + 5_000

    def request(self, message: str = '"a"', **kwargs: Any) -> SentMessage:
        return SentMessage(message=message.encode(), **{"topic": "t"} | kwargs)

    async def send(self, message: SentMessage, node: str = "n1") -> Published:
        """Publishes one message without moving the cluster."""
        (result,) = await self.send_all([message], node)
        if isinstance(result, FalconQError):
            raise result
        return result

    async def send_all(self, messages: Sequence[SentMessage], node: str = "n1", **kwargs: Any) -> list[Any]:
        """Publishes a batch without moving the cluster, and returns the outcome of each message."""
        return (await self.services[node].publish(batch_of(messages, **kwargs), deadline_ms=self.deadline_ms)).each()

    async def publish(self, message: str = '"a"', node: str = "n1", **kwargs: Any) -> Published:
        return await self.run(self.send(self.request(message, **kwargs), node))

    async def refused(self, work: Coroutine[Any, Any, object], *, advance_ms: int = 0) -> str:
        with pytest.raises(FalconQError) as caught:
            await self.run(work, advance_ms=advance_ms)
        return caught.value.code.code

    def add_topic(self, name: str, config: TopicConfig) -> None:
        """A topic of another shape, on all nodes."""
        for node in self.cluster.nodes.values():
            row = TopicRow(1 + len(node.machine.state.topics), START_MS, config)
            topic = new_topic(name, row, node.machine.state.held_count)
            node.machine.state.topics[name] = topic
