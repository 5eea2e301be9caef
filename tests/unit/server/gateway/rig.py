"""A gateway on a real port, over a real broker whose requests a test can see.

Every response must be described in the OpenAPI document, or the test fails when the gateway stops.
"""

import asyncio
import dataclasses
import gzip
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import cache
from ssl import SSLContext
from typing import Any

import aiohttp
from aiohttp import web
from prometheus_client import CollectorRegistry

from falconq_cluster.common.addresses import Address
from falconq_cluster.server.assembly import page_rules
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.sqs_queues import QueueService
from falconq_cluster.server.clock import Clock, LoopClock
from falconq_cluster.server.config.settings import Settings
from falconq_cluster.server.config.shards import FIRST_SHARD
from falconq_cluster.server.gateway.http.access import WebTokenVerifier
from falconq_cluster.server.gateway.http.origins import PageRules
from falconq_cluster.server.gateway.http.wire import WireResponse
from falconq_cluster.server.gateway.limits import GatewayLimits
from falconq_cluster.server.gateway.ports import TokenService
from falconq_cluster.server.gateway.routes.openapi import document
from falconq_cluster.server.gateway.server import Gateway
from falconq_cluster.server.gateway.telemetry.requests import RequestTracing
from falconq_cluster.server.machine.commands.directory import Member
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.service import Shards, ShardSettings
from falconq_cluster.server.sqs.native import NativeQueues
from falconq_cluster.server.telemetry import Metrics
from tests.unit.server.gateway.described import Described
from tests.unit.server.gateway.node_status import SetStatus
from tests.unit.server.gateway.observed_broker import ObservedBroker
from tests.unit.server.gateway.set_tokens import SetTokens

RAW_HOST = "h"
"""The name of the node in requests that tests write byte by byte."""
_DEFAULTS = Settings()
"""Reading the settings for each gateway would take a tenth of these tests' time."""
_OF_BROKER = (
    *("unread_bytes_max", "pull_bytes_max", "job_waits_max", "job_steps_max", "result_bytes_max", "searches_max"),
    "followers_max",
)
_DESCRIBED: dict[int, Described] = {}
"""By `long_poll_ms_max`, which the document names: creating it took longer than most tests."""


class CheckedGateway(Gateway):
    """A gateway whose responses are checked against its OpenAPI document."""

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self.shown_metrics: Metrics = arguments["metrics"]
        wait_ms = arguments["limits"].long_poll_ms_max
        if wait_ms not in _DESCRIBED:
            _DESCRIBED[wait_ms] = Described(document(self.router.routes))
        self.described = _DESCRIBED[wait_ms]
        self.mistakes: list[str] = []
        self.before_request: Callable[[str], Awaitable[None]] | None = None

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        if self.before_request is not None:
            await self.before_request(request.path)
        response = await super()._handle(request)
        assert isinstance(response, WireResponse)
        if request.method == "OPTIONS" and "Origin" in request.headers:
            return response  # Browsers ask so of their own accord; it is no part of the contract.
        answer = response._response
        is_packed = answer.headers.get("Content-Encoding") == "gzip"
        self.mistakes += self.described.mistakes(
            method=request.method,
            target=request.rel_url.raw_path,
            status=answer.status,
            headers=dict(answer.headers) | {"Content-Type": answer.content_type},
            body=gzip.decompress(answer.body) if is_packed else answer.body,
        )
        return response


@dataclass
class Rig:
    """A running gateway and a client."""

    gateway: CheckedGateway
    service: ObservedBroker
    tokens: SetTokens
    node: SetStatus
    address: Address
    session: aiohttp.ClientSession

    def watch_reads(self, on_read: Callable[[], object]) -> None:
        """Calls `on_read` for each later peek, replay or list of topics."""
        self.service.on_read = on_read

    @property
    def metrics(self) -> Metrics:
        return self.gateway.shown_metrics

    @property
    def url(self) -> str:
        return f"http://{self.address}"


def only_shard(service: Broker, metrics: Metrics | None = None) -> Shards:
    """The shard of a cluster that has no others."""
    member = Member("n1", "", "127.0.0.1:8080")
    local = LocalShard(service._engine, asyncio.get_running_loop(), name=FIRST_SHARD, member=member)
    return Shards(local, service, ShardSettings(), metrics or Metrics(CollectorRegistry()))


def make_gateway(
    service: Broker,
    node: SetStatus,
    pages: PageRules | None = None,
    *,
    tokens: TokenService | None = None,
    admin_tokens: Sequence[str] = (),
    key_secret: str = "",
    web_tokens: WebTokenVerifier | None = None,
    tls: Callable[[], SSLContext] | None = None,
    tracing: RequestTracing | None = None,
    has_lane: bool = True,
    clock: Clock | None = None,
    **limits: int,
) -> CheckedGateway:
    """A gateway that does not listen yet, with the default limits, but for those given."""
    rules = page_rules(_DEFAULTS)
    names = GatewayLimits.__dataclass_fields__
    metrics = Metrics(CollectorRegistry())
    return CheckedGateway(
        service=service,
        node=node,
        clock=clock or LoopClock(asyncio.get_running_loop()),
        metrics=metrics,
        limits=GatewayLimits(**{name: getattr(_DEFAULTS, name) for name in names} | limits),
        has_lane=has_lane,
        tokens=tokens or SetTokens(),
        shards=only_shard(service, metrics=metrics),
        sqs_queues=NativeQueues(QueueService(service._engine, asyncio.get_running_loop())),
        admin_tokens=admin_tokens,
        key_secret=key_secret,
        web_tokens=web_tokens,
        tls=tls,
        tracing=tracing,
        pages=pages or dataclasses.replace(rules, own_hosts=rules.own_hosts | {RAW_HOST}),
    )


@cache
def described() -> Described:
    """The responses that a node's document allows. It needs a running event loop."""
    return make_gateway(ObservedBroker(), SetStatus()).described


@cache
def document_text() -> str:
    """The OpenAPI document of a node with the default settings. To be called in a loop."""
    return json.dumps(document(make_gateway(ObservedBroker(), SetStatus()).router.routes))


@asynccontextmanager
async def running_gateway(pages: PageRules | None = None, **settings: Any) -> AsyncIterator[Rig]:
    """Starts a gateway with the settings of `make_gateway`, and a broker with its limits on responses."""
    of_broker = {name: settings.pop(name) for name in _OF_BROKER if name in settings}
    service, node, tokens = ObservedBroker(**of_broker), SetStatus(), SetTokens()
    gateway = make_gateway(service, node, pages, tokens=tokens, **settings)
    address = await gateway.start(Address("127.0.0.1", 0))
    async with aiohttp.ClientSession() as session:
        try:
            yield Rig(gateway, service, tokens, node, address, session)
        finally:
            await gateway.drain(0)
    assert not gateway.mistakes, "\n".join(gateway.mistakes)


async def until(is_true: Callable[[], bool]) -> None:
    """Waits until the condition holds, at most a minute."""
    async with asyncio.timeout(60):
        while not is_true():  # noqa: ASYNC110 (any condition, not one that signals)
            await asyncio.sleep(0)


async def exchange(address: Address, data: bytes) -> bytes:
    """What the server says to these bytes until it closes the connection."""
    reader, writer = await asyncio.open_connection(address.host, address.port)
    try:
        async with asyncio.timeout(60):
            writer.write(data)
            return await reader.read()
    finally:
        writer.close()
        await writer.wait_closed()


async def ask(rig: Rig, method: str, path: str, body: object = None, **headers: str) -> tuple[int, dict[str, Any], Any]:
    data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
    sent = {"Content-Type": "application/json"} if data else {}
    sent |= {name.replace("_", "-"): value for name, value in headers.items()}
    async with rig.session.request(method, rig.url + path, data=data, headers=sent) as response:
        raw = await response.read()
        return response.status, json.loads(raw) if raw else {}, response.headers


def request(method: str, path: str, body: bytes | None = None, **headers: str) -> bytes:
    named = {"Host": "localhost", "User-Agent": "test"} | {name.replace("_", "-"): to for name, to in headers.items()}
    if body is not None:
        named |= {"Content-Length": str(len(body))}
    lines = "".join(f"{name}: {value}\r\n" for name, value in named.items())
    return f"{method} {path} HTTP/1.1\r\n{lines}\r\n".encode() + (body or b"")
