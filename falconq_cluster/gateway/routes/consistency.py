"""What a read waits for: `FalconQ-Min-Index`, `consistency`, the load gate, and room for its response.

With `consistency=linearizable`, a read sees everything that any node acknowledged before the request arrived, or it is
refused. Parameters are validated before anything waits, and the read itself happens in one loop iteration.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from urllib.parse import urlencode

from falconq_cluster.broker.broker import Broker
from falconq_cluster.errors import FalconQError
from falconq_cluster.gateway.declarations import MIN_INDEX, SHARD, Choice
from falconq_cluster.gateway.http.gate import LoadGate, units_of_read
from falconq_cluster.gateway.http.routing import Request
from falconq_cluster.gateway.parsing.query import Query, read_number

LOCAL, LINEARIZABLE = "local", "linearizable"
CONSISTENCY = Choice(
    name="consistency",
    text="`local` reads what the node has applied; `linearizable` also waits for everything acknowledged on any node "
    "before the request, or fails with 503.",
    choices=(LOCAL, LINEARIZABLE),
)


async def wait_to_read(service: Broker, request: Request, query: Query) -> None:
    """Waits until the node meets the requested consistency. Raises: bad_request, overloaded, no_leader and others."""
    choice = query.choice(CONSISTENCY)
    await wait_min_index(service, request)
    if choice == LINEARIZABLE:
        await service.confirm_read(request.deadline_ms)
        _check_token(request)
    if request.operation.has_large_responses:
        service.responses.check()


@asynccontextmanager
async def large_read(
    service: Broker, gate: LoadGate, request: Request, query: Query, count: int
) -> AsyncIterator[None]:
    """Waits until up to `count` rows may be read. The block builds the response. Raises: as `wait_to_read`."""
    await wait_to_read(service, request, query)
    async with gate.passed(units_of_read(count), deadline_ms=request.deadline_ms):
        service.responses.check()  # The reads that went before this one may have used up the budget.
        yield


def next_page(path: str, parameters: Mapping[str, int | str], asked: Query) -> dict[str, str]:
    """Returns the `Link` header for the next page, with the same consistency as this one."""
    if asked.text(CONSISTENCY) == LINEARIZABLE:
        parameters = {**parameters, CONSISTENCY.name: LINEARIZABLE}
    if asked.has(SHARD):
        parameters = {**parameters, SHARD.name: asked.text(SHARD) or ""}
    return {"Link": f'<{path}?{urlencode(parameters, safe=":")}>; rel="next"'}


async def wait_min_index(service: Broker, request: Request) -> None:
    """Waits until the node has applied the request's `FalconQ-Min-Index`. Raises: bad_request, index_not_reached."""
    value = request.header(MIN_INDEX.name)
    if value is not None:
        await service.wait_index(read_number(value, MIN_INDEX), request.deadline_ms)
        _check_token(request)


async def confirm_token(service: Broker, request: Request) -> None:
    """Confirms with the leader that the token is not revoked, before an action whose effect outlasts the token.

    Raises: unauthenticated, no_leader.
    """
    if request.caller.is_revoked is not None:
        await service.confirm_read(request.deadline_ms)
        _check_token(request)


def _check_token(request: Request) -> None:
    """A node that was behind may have learned of a revocation during the wait."""
    if request.caller.is_revoked is not None and request.caller.is_revoked():
        raise FalconQError("unauthenticated", "the token was revoked; nothing was done")
