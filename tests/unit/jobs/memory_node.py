"""A node in a thread of the test: the real gateway, broker and machine on a real clock, without Raft or a disk.

It starts in milliseconds, so each test has its own, and uses it through the Python client.
"""

import asyncio
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from prometheus_client import CollectorRegistry

from falconq_cluster.common.addresses import Address
from falconq_cluster.server.assembly import page_rules
from falconq_cluster.server.broker.access import AccessTokens
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.sqs_queues import QueueService
from falconq_cluster.server.clock import LoopClock
from falconq_cluster.server.config.settings import Settings
from falconq_cluster.server.gateway.limits import GatewayLimits
from falconq_cluster.server.process import _same_names, broker_limits
from falconq_cluster.server.sqs.native import NativeQueues
from falconq_cluster.server.telemetry import Metrics
from tests.unit.server.broker.loopback import Loopback
from tests.unit.server.broker.manual_clock import START_MS
from tests.unit.server.gateway.node_status import SetStatus
from tests.unit.server.gateway.rig import CheckedGateway, only_shard

_DEFAULTS = Settings()


class RunningClock(LoopClock):
    """A `Loopback` reads this like a `ManualClock`. The event loop runs its timers."""

    @property
    def now_ms(self) -> int:
        return self.monotonic_ms()

    def run_due(self) -> bool:
        return False


def _running_cluster(settings: Settings) -> Loopback:
    """Returns a cluster of one member that commits whatever that member proposes."""
    loop = asyncio.get_running_loop()
    clock = RunningClock(loop)
    limits = broker_limits(settings)
    cluster = Loopback("n1", limits=limits, clock=clock)
    cluster.ahead_ms = clock.wall_ms() - START_MS - clock.now_ms
    member = cluster["n1"]
    member.request_step = lambda: loop.call_soon(cluster.settle)
    member.ask_read_index = lambda told: loop.call_soon(told, member.commit_index)
    cluster.elect("n1")
    cluster.settle()
    return cluster


async def _serve(settings: Settings, url: Future[str], stop: Future[None]) -> None:
    loop, errors = asyncio.get_running_loop(), []
    # In a real node, an error in a callback stops the process.
    loop.set_exception_handler(lambda _, context: errors.append(context))
    engine = _running_cluster(settings).lead.engine
    broker = Broker(engine, loop)
    gateway = CheckedGateway(
        service=broker,
        node=SetStatus(leader="n1"),
        clock=engine.clock,
        metrics=Metrics(CollectorRegistry()),
        limits=GatewayLimits(**_same_names(settings, GatewayLimits)),
        pages=page_rules(settings),
        tokens=AccessTokens(engine, loop),
        admin_tokens=settings.admin_tokens,
        shards=only_shard(broker),
        sqs_queues=NativeQueues(QueueService(engine, loop)),
    )
    url.set_result(f"http://{await gateway.start(Address('127.0.0.1', 0))}")
    await asyncio.wrap_future(stop)
    await gateway.drain(0)
    engine.stop()
    assert (errors, gateway.mistakes) == ([], [])


@contextmanager
def memory_node(**settings: Any) -> Iterator[str]:
    """Yields the URL of a node with these settings. Each response must be as the OpenAPI document describes it."""
    url, stop = Future[str](), Future[None]()
    with ThreadPoolExecutor(1) as thread:
        serving = thread.submit(asyncio.run, _serve(Settings(**settings) if settings else _DEFAULTS, url, stop))
        serving.add_done_callback(lambda _: url.done() or url.set_exception(serving.exception()))
        try:
            yield url.result()
        finally:
            stop.set_result(None)
        serving.result()
