"""Sends requests to the routes of gateways over real brokers."""

import asyncio
import json
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
from multidict import CIMultiDict
from prometheus_client import CollectorRegistry

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.assembly import page_rules
from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.broker.access import AccessTokens
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.broker.sqs_queues import QueueService
from falconq_cluster.server.config.settings import Settings
from falconq_cluster.server.gateway.http.heads import Head
from falconq_cluster.server.gateway.http.lane import LaneRequest
from falconq_cluster.server.gateway.http.routing import Route
from falconq_cluster.server.gateway.limits import GatewayLimits
from falconq_cluster.server.gateway.server import Gateway
from falconq_cluster.server.sqs.native import NativeQueues
from falconq_cluster.server.telemetry import Metrics
from tests.unit.server.broker.service_rig import Rig
from tests.unit.server.gateway.node_status import SetStatus
from tests.unit.server.gateway.rig import only_shard

DEFAULTS = Settings()
LIMITS = GatewayLimits(**{name: getattr(DEFAULTS, name) for name in GatewayLimits.__dataclass_fields__})
JSON = {"Content-Type": "application/json"}
PULL = "/v1/topics/t/consumers/c/pull"


class Sent(NamedTuple):
    """A request."""

    method: str
    path: str
    body: Any = None
    headers: dict[str, str] = {}  # noqa: RUF012 (never changed)


ADMINISTRATOR = Caller("administrator", ("admin",))


class Http:
    """The routes over a real broker of two nodes, without sockets."""

    def __init__(self) -> None:
        self._rig = Rig("n1", "n2")
        self._gateways = [
            Gateway(
                service=service,
                node=SetStatus(),
                shards=only_shard(service),
                clock=self._rig.cluster.clock,
                metrics=Metrics(CollectorRegistry()),
                limits=LIMITS,
                pages=page_rules(DEFAULTS),
                sqs_queues=NativeQueues(QueueService(self._rig.cluster[name].engine, asyncio.get_running_loop())),
                tokens=AccessTokens(self._rig.cluster[name].engine, asyncio.get_running_loop()),
            )
            for name, service in self._rig.services.items()
        ]

    def routes(self) -> tuple[Route, ...]:
        return tuple(self._gateways[0].router.routes)

    def pattern(self, sent: Sent) -> str:
        """The path of the request's route, as docs write it."""
        return self._gateways[0].router.find(sent.method, sent.path.partition("?")[0])[0].pattern

    async def ask(self, sent: Sent, node: int = 0) -> Any:
        """The answer's body; a refusal's code."""
        try:
            return await self._answer(sent, node)
        except FalconQError as error:
            return error.code.code

    async def refusal(self, sent: Sent) -> FalconQError:
        with pytest.raises(FalconQError) as caught:
            await self._answer(sent, 0)
        return caught.value

    async def _answer(self, sent: Sent, node: int) -> Any:
        answer = await self.whole_answer(sent, node)
        return json.loads(answer.body) if answer.body else None

    async def whole_answer(self, sent: Sent, node: int = 0) -> Response:
        """With its status and headers. Raises: FalconQError."""
        path, _, query = sent.path.partition("?")
        route, variables = self._gateways[node].router.find(sent.method, path)
        data = sent.body or b"" if isinstance(sent.body, bytes | None) else json.dumps(sent.body).encode()
        headers = CIMultiDict(JSON | sent.headers)
        head = Head(sent.method, route, route.operation(sent.method), variables, query, headers, len(data), False)
        connection = SimpleNamespace(hop=None, wait=None, address="")
        call = LaneRequest(connection, head, data, self._rig.cluster.clock.monotonic_ns(), 5_000)
        call.caller = ADMINISTRATOR
        task = asyncio.ensure_future(self._gateways[node].access.handle(call))
        while not task.done():
            await asyncio.sleep(0)
            self._rig.cluster.settle()
            self._rig.cluster.confirm_reads()
        return await task

    async def state(self) -> list[Any]:
        """All messages, and how far each consumer is."""
        reads = ("/topic/t/peek?max=1000", "/topics/t/partitions", "/v1/topics/t/consumers")
        return [await self.ask(Sent("GET", path)) for path in reads]


def without_marks(answer: Any) -> Any:
    """What both answers must have in common: not that one is a repeat, nor what else happened meanwhile."""
    if not isinstance(answer, dict):
        return answer
    if "results" in answer:
        return [without_marks(each) for each in answer["results"]]
    if "messages" in answer:
        return answer["messages"]
    return {name: value for name, value in answer.items() if name != "duplicate"}
