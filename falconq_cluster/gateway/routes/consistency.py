"""Read consistency: `FalconQ-Min-Index`, `consistency`, and links to the next page.

Rules:
- `consistency=linearizable` sees everything acknowledged on any node before the request arrived, or is refused.
- The parameter is validated before anything waits.
- The read after the wait happens in one loop iteration.
"""

from __future__ import annotations

from collections.abc import Mapping
from urllib.parse import urlencode

from falconq_cluster.errors import FalconQError
from falconq_cluster.gateway.declarations import MIN_INDEX, Choice
from falconq_cluster.gateway.http.routing import Request
from falconq_cluster.gateway.parsing.query import Query, read_number
from falconq_cluster.gateway.ports import Service

LOCAL, LINEARIZABLE = "local", "linearizable"
CONSISTENCY = Choice(
    name="consistency",
    text="`local` reads what the node has applied; `linearizable` also waits for everything acknowledged on any node "
    "before the request, or fails with 503.",
    choices=(LOCAL, LINEARIZABLE),
)


async def wait_to_read(service: Service, call: Request, query: Query) -> None:
    """Waits until the node meets the requested consistency. Raises: bad_request, index_not_reached, no_leader."""
    choice = query.choice(CONSISTENCY)
    await wait_min_index(service, call)
    if choice == LINEARIZABLE:
        await service.confirm_read(call.deadline_ms)
        _check_token(call)


def next_page(path: str, parameters: Mapping[str, int | str], asked: Query) -> dict[str, str]:
    """The `Link` header for the next page, with the same consistency as this one."""
    if asked.text(CONSISTENCY) == LINEARIZABLE:
        parameters = {**parameters, CONSISTENCY.name: LINEARIZABLE}
    return {"Link": f'<{path}?{urlencode(parameters, safe=":")}>; rel="next"'}


async def wait_min_index(service: Service, call: Request) -> None:
    """Waits until the node has applied the request's `FalconQ-Min-Index`. Raises: bad_request, index_not_reached."""
    value = call.header(MIN_INDEX.name)
    if value is not None:
        await service.wait_index(read_number(value, MIN_INDEX), call.deadline_ms)
        _check_token(call)


async def confirm_token(service: Service, call: Request) -> None:
    """Before an act that outlasts the token: it was not revoked, anywhere, until the whole request was here.

    Raises: unauthenticated, no_leader.
    """
    if call.caller.is_revoked is not None:
        await service.confirm_read(call.deadline_ms)
        _check_token(call)


def _check_token(call: Request) -> None:
    """A node that was behind may have learnt of a revocation during the wait."""
    if call.caller.is_revoked is not None and call.caller.is_revoked():
        raise FalconQError("unauthenticated", "the token was revoked; nothing was done")
