"""An address of their own for operators: the other one then serves publishers and consumers alone."""

import asyncio
from collections.abc import AsyncIterator

import aiohttp
import pytest

from falconq_cluster.common.addresses import Address
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.gateway.routes.openapi import each_operation
from tests.unit.server.gateway.node_status import SetStatus
from tests.unit.server.gateway.observed_broker import ObservedBroker
from tests.unit.server.gateway.rig import CheckedGateway, exchange, make_gateway, request

ANYWHERE = Address("127.0.0.1", 0)
CLIENTS = {Role.PUBLISH, Role.CONSUME, Role.ANY, Role.EVERYBODY}
Split = tuple[CheckedGateway, Address, Address]


@pytest.fixture(params=[True, False], ids=["lane", "aiohttp"])
async def split(request: pytest.FixtureRequest) -> AsyncIterator[Split]:
    """A gateway, its address for operators, and that for clients."""
    gateway = make_gateway(ObservedBroker(), SetStatus(), has_lane=request.param, connections_max=2)
    yield gateway, await gateway.start_for_operators(ANYWHERE), await gateway.start(ANYWHERE)
    await gateway.drain(0)
    assert not gateway.mistakes


async def test_what_is_for_operators_is_at_their_address_alone_and_everything_else_at_both(split: Split) -> None:
    gateway, operators, clients = split
    refused = set()
    async with aiohttp.ClientSession() as session:
        for route, method, operation in each_operation(gateway.router.routes):
            if method == "HEAD":
                continue  # As GET.
            path = route.pattern.replace("{id}", "9.0").replace("{file}", "main.js").replace("{", "").replace("}", "")
            for address in (operators, clients):
                url = f"http://{address}{path}"
                async with session.request(method, url, allow_redirects=False) as response:
                    if response.status == 404 and "is for operators" in await response.text():
                        assert address == clients
                        refused.add(operation.id)
            assert (operation.id in refused) == operation.is_for_operators
    assert {"getMetrics", "getDashboard", "getBackup", "deleteTopic", "createToken"} <= refused
    assert not refused & {"publish", "consume", "pull", "forward", "getCluster", "getLiveness", "getReadiness"}


async def test_clients_can_not_use_up_the_connections_of_operators(split: Split) -> None:
    _, operators, clients = split
    taken = [await asyncio.open_connection(clients.host, clients.port) for _ in range(2)]
    await asyncio.sleep(0.05)
    ask = request("GET", "/topics", Connection="close")
    assert b"too_many_connections" in await exchange(clients, ask)
    assert (await exchange(operators, ask)).startswith(b"HTTP/1.1 200 OK")
    for _, writer in taken:
        writer.close()
