"""Finds the longest steps of a node's event loop: `python -m bench stalls`.

The node gets the large states, and then every call, first alone and then from all clients at once. A lone call must
succeed, unless the call names its refusal. Together they may be refused, but none may fail with an internal error.
"""

import asyncio
import re
import secrets
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import aiohttp

from bench.stalls import calls
from bench.stalls.calls import SQS, Call, Client
from bench.stalls.meter import RECORDED_MS_MIN
from bench.stalls.node import OTHER_SHARD, MeasuredNode, Period, Request, Response
from bench.stalls.snapshots import install_snapshots
from bench.stalls.states import CONSUMER, STATES, Topic
from bench.tables import markdown
from falconq_cluster.server.sqs.endpoint import SqsEndpoint
from tests.cluster.support.waiting import until

STEP_MS_MAX = 100
"""A third of the shortest election timeout."""
CLIENTS = 300
IDLE_S = 20
"""At full scale, each time without requests is this long."""
SHOWN = 15
REQUEST_S = 300


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    scale: float = 1
    """The share of each state's full size."""
    states: Sequence[str] = tuple(STATES)
    clients: int = CLIENTS
    only: str = ""
    """A pattern for the titles of the calls to make. These may be refused, because some calls build on others."""
    data: Path | None = None
    """A copy of the built states. A run makes it if it does not exist, and otherwise starts from it."""


class Run:
    """One pass over the states and the calls."""

    def __init__(self, node: MeasuredNode, options: Options) -> None:
        self._node, self._options = node, options
        self._routes: dict[str, tuple[str, str]] = {}
        """The method and the path of each operation."""

    async def run(self) -> None:
        node, options = self._node, self._options
        await self._start_with_states()
        await self._idle("upkeep, samples and metrics")
        queues = [name for name in options.states if STATES[name].is_queue]
        await self._call_each(calls.OF_THE_NODE)
        await self._call_each(calls.OF_QUEUES, queues)
        await self._call_each(calls.OF_TOPICS, options.states)
        await self._idle("the end of the short leases")
        if re.search(options.only, "snapshots"):
            await install_snapshots(node)
        await self._restart()
        node.start_other()
        await node.wait_for("/v1/shards", "pending")
        await self._call_each(calls.OF_SHARDS, where="with shards")
        await self._call_each(calls.DESTROYING_QUEUES, queues)
        await self._call_each(calls.DESTROYING, options.states)
        await self._idle("upkeep after the deletions")
        node.other.kill()
        node.token = secrets.token_hex(16)
        for process in (node.process, node.other):
            process.settings |= {"admin_token": node.token}
        node.start_other()
        await self._restart()
        await until("the other shard is ready", lambda: node.is_ready(node.other))
        await self._call_each(calls.OF_TOKENS)
        node.token = (await node.call("POST", "/v1/tokens", calls.TENANT))["token"]
        await self._call_each(calls.OF_A_TENANT, where="with a tenant's token")
        node.read_steps()

    async def _start_with_states(self) -> None:
        node, options = self._node, self._options
        is_built = options.data is not None and options.data.exists()
        if options.data is not None and is_built:
            shutil.copytree(options.data, node.process.data)
        with node.period("the start"):
            await node.start()
            await self._read_routes()
        for name in () if is_built else options.states:
            with node.period(f"building {name}"):
                await STATES[name].build(Topic(node, name), max(10, round(STATES[name].size * options.scale)))
        if options.data is not None and not is_built:
            node.process.terminate()
            shutil.copytree(node.process.data, options.data)
            await self._restart()

    async def _read_routes(self) -> None:
        """Raises: LookupError if the node has an operation that no call makes."""
        paths = (await self._node.call("GET", "/v1/openapi.json"))["paths"]
        self._routes = {
            described["operationId"]: (method.upper(), path)
            for path, methods in paths.items()
            for method, described in methods.items()
            if "operationId" in described
        }
        check_coverage([*self._routes, *sqs_operations()])

    async def _idle(self, title: str) -> None:
        with self._node.period(title):
            await asyncio.sleep(IDLE_S * min(self._options.scale, 1))

    async def _restart(self) -> None:
        self._node.process.kill()
        with self._node.period("a new leader's start"):
            await self._node.start()
        await self._idle("a new leader's upkeep")

    async def _call_each(self, chosen: Iterable[Call], topics: Sequence[str] = ("",), where: str = "") -> None:
        for topic in topics:
            for call in chosen:
                name = topic if call.is_for_queues or not STATES[topic].is_queue else f"{topic}-plain"
                title = " ".join(filter(None, (call.title, name and f"on {name}", where)))
                if re.search(self._options.only, title):
                    await self._call(call, Topic(self._node, name), title)

    async def _call(self, call: Call, topic: Topic, title: str) -> None:
        node, count = self._node, 1 + self._options.clients
        items: Sequence[Any] = [None] * count
        if call.prepare is not None:
            with node.period(f"preparing {title}"):
                items = await call.prepare(topic, count)
        first, *others = (self._request(call, Client(topic.name, *each)) for each in enumerate(items))
        with node.period(f"{title}, alone") as period:
            response = await node.send_patiently(first)
            period.note = _statuses([response])
            may_be_refused = response.status in call.refusals or self._options.only
            assert response.status < 400 or may_be_refused, f"{title}: {response}"
        with node.period(f"{title}, together") as period:
            responses = await node.send_together(others)
            period.note = _statuses(responses) or "all clients left"
            assert all(each.status != 500 for each in responses), f"{title}: {node.process.log_tail()}"

    def _request(self, call: Call, client: Client) -> Request:
        query, body, variables, headers = (
            each(client) if callable(each) else each for each in (call.query, call.body, call.variables, call.headers)
        )
        if call.operation.startswith(SQS):
            return self._node.sqs_request(call.operation.removeprefix(SQS), body)
        method, path = self._routes[call.operation]
        path = path.format_map({"topic": client.topic, "consumer": CONSUMER, "shard": OTHER_SHARD} | variables)
        return Request(method, f"{self._node.url}{path}?{query}", body, headers)


def sqs_operations() -> list[str]:
    parts = {name: MagicMock() for name in ("service", "queues", "access", "tokens", "clock", "all_shards")}
    return [SQS + action for action in SqsEndpoint(MagicMock(url=""), **parts).actions]


def check_coverage(operations: Iterable[str]) -> None:
    """Raises: LookupError if no call makes one of the operations."""
    if missing := sorted({*operations} - {call.operation for call in calls.ALL}):
        raise LookupError(f"bench/stalls/calls.py has no call of {', '.join(missing)}")


def _statuses(responses: Sequence[Response]) -> str:
    counts = Counter(response.status for response in responses)
    return ", ".join(f"{count} × {status}" for status, count in sorted(counts.items()))


async def measure(options: Options) -> list[Period]:
    """Returns all periods, each with its longest step."""
    connector, timeout = aiohttp.TCPConnector(limit=0, keepalive_timeout=30), aiohttp.ClientTimeout(REQUEST_S)
    async with aiohttp.ClientSession(connector=connector, timeout=timeout) as session:
        with tempfile.TemporaryDirectory() as directory:
            node = MeasuredNode(Path(directory), session)
            try:
                await Run(node, options).run()
            finally:
                node.close()
            return node.periods


def report(periods: Sequence[Period], options: Options) -> str:
    longest = sorted(periods, key=lambda period: -period.step_ms)
    stalled_count = sum(period.step_ms > STEP_MS_MAX for period in periods)
    states = ", ".join(options.states)
    lines = [
        f"The states {states} had {options.scale:.1%} of their size, with {options.clients} clients.",
        f"The longest step took {longest[0].step_ms:.0f} ms of CPU time.",
        f"Of {len(periods)} periods, {stalled_count} had a step of more than {STEP_MS_MAX} ms.",
        "",
    ]
    shown = [each for each in longest[: max(SHOWN, stalled_count)] if each.step_ms >= RECORDED_MS_MIN]
    rows = [(f"{each.step_ms:.0f}", each.title, each.note, each.cause) for each in shown]
    return "\n".join([*lines, markdown(("longest step, ms", "during", "responses", "cause"), rows, texts=4)])
