"""What all routes share: the node's parts, reading a body, waiting for consistency, and links to the next page.

With `consistency=linearizable`, a read sees everything that any node acknowledged before the request arrived, or it is
refused. Parameters are validated before anything waits, and the read itself happens in one loop iteration.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from http import HTTPStatus
from urllib.parse import urlencode

import msgspec

from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.gateway.declarations import CONSISTENCY, LINEARIZABLE, MIN_INDEX, SHARD, Choice, Parameter
from falconq_cluster.server.gateway.http.access import check_token
from falconq_cluster.server.gateway.http.audit import acts_on
from falconq_cluster.server.gateway.http.gate import LoadGate, units_of_read
from falconq_cluster.server.gateway.http.routing import Request, Route, Router
from falconq_cluster.server.gateway.limits import GatewayLimits
from falconq_cluster.server.gateway.parsing.bodies import read_body
from falconq_cluster.server.gateway.parsing.conditions import IF_MATCH, IF_NONE_MATCH, read_condition
from falconq_cluster.server.gateway.parsing.fields import check_content_type
from falconq_cluster.server.gateway.parsing.query import read_number
from falconq_cluster.server.gateway.parsing.units import without_units
from falconq_cluster.server.gateway.ports import NodeStatus, QueueManager
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, EXISTING_VERSION, MISSING_VERSION

_NO_BODY = re.compile(rb"(\s*\{\s*\}\s*)?")
READ = ("GET", "HEAD")
DRY_RUN = Choice(
    name="dryRun",
    text="`true` changes nothing, and responds with what the request would do.",
    choices=("false", "true"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Backend:
    """The parts of a node that handlers work with."""

    service: Broker
    queues: QueueManager
    node: NodeStatus
    clock: Clock
    limits: GatewayLimits
    gate: LoadGate
    is_draining: Callable[[], bool]
    advice_to_probes: Callable[[], dict[str, str]]
    stay_awake: Callable[[], Awaitable[None]]
    """Holds the response to a probe back if the process has just woken from a stall."""
    router: Callable[[], Router]
    serve_inner: Callable[[Request], Awaitable[Response]]
    """Serves a request that a handler makes in the name of its caller (`http/inner_requests.py`)."""


class Routes(ABC):
    """A group of routes with their handlers. `Request.handle` has validated the names in the path, and the query."""

    def __init__(self, backend: Backend) -> None:
        self._service, self._queues, self._node = backend.service, backend.queues, backend.node
        self._clock, self._limits, self._gate = backend.clock, backend.limits, backend.gate
        self._is_draining = backend.is_draining

    @abstractmethod
    def routes(self) -> list[Route]: ...

    async def _read_body[Shape: msgspec.Struct](self, request: Request, shape: type[Shape]) -> Shape:
        return await read_json(request, shape, self._limits.json_depth_max)

    async def _wait_to_read(self, request: Request) -> None:
        """Waits until the node meets the requested consistency. Raises: bad_request, overloaded, no_leader and more."""
        choice = request.parameters.choice(CONSISTENCY)
        await self._wait_min_index(request)
        if choice == LINEARIZABLE:
            await self._service.confirm_read(request.deadline_ms)
            check_token(request)
        elif request.topic:
            await self._service.confirm_absence(request.topic)
        if request.operation.has_large_responses:
            self._service.responses.check()

    @asynccontextmanager
    async def _large_read(self, request: Request, count: int) -> AsyncIterator[None]:
        """Waits until up to `count` rows may be read. The block builds the response. Raises: as `_wait_to_read`."""
        await self._wait_to_read(request)
        async with self._gate.passed(units_of_read(count), deadline_ms=request.deadline_ms):
            self._service.responses.check()  # While this read waited, others may have filled `unread_bytes_max`.
            yield

    async def _wait_min_index(self, request: Request) -> None:
        """Waits until the node has applied `FalconQ-Min-Index`. Raises: bad_request, index_not_reached."""
        value = request.header(MIN_INDEX.name)
        if value is not None:
            await self._service.wait_index(read_number(value, MIN_INDEX), request.deadline_ms)
            check_token(request)

    async def _check_existence(self, request: Request, read: Callable[[], Awaitable[object]]) -> None:
        """Checks the conditional headers of a PUT whose resource has no `ETag`. A 404 from `read` means it is missing.

        Another request may come between this check and the change. Raises: bad_request, precondition_failed.
        """
        wanted = condition_of(request)
        if wanted == ANY_VERSION:
            return
        await self._service.confirm_read(request.deadline_ms)
        try:
            await read()
            found, why = EXISTING_VERSION, "exists" if wanted == MISSING_VERSION else "has no ETag"
        except FalconQError as error:
            if error.code.status != HTTPStatus.NOT_FOUND:
                raise
            found, why = MISSING_VERSION, "does not exist"
        if found != wanted:
            raise FalconQError("precondition_failed", f"the resource {why}, so the request's condition is false")

    async def _why_unchanged(self, request: Request, reason: Callable[[], str | None]) -> str | None:
        """Returns why an action will have nothing to do. A reason counts only once this node has caught up."""
        if reason() is None:
            return None
        await self._service.confirm_read(request.deadline_ms)
        return reason()

    async def _confirm_token(self, request: Request) -> None:
        """Confirms with the leader that the token is not revoked, before an action whose effect outlasts the token.

        Raises: unauthenticated, no_leader.
        """
        if request.caller.has_lost is not None:
            await self._service.confirm_read(request.deadline_ms)
            check_token(request)


def is_dry_run(request: Request) -> bool:
    """Whether the request has `dryRun`, which its line in the audit log then says too."""
    is_dry = request.parameters.choice(DRY_RUN) == "true"
    acts_on(dry_run="true" if is_dry else None)
    return is_dry


async def read_json[Shape: msgspec.Struct](request: Request, shape: type[Shape], depth_max: int) -> Shape:
    """Decodes and validates the request's body. An empty one counts as `{}`. Raises: FalconQError."""
    assert request.operation.body is not None
    if data := await request.body():
        check_content_type(request.header("Content-Type"), request.header("Content-Encoding"))
    example = request.operation.body.hint
    try:
        return read_body(data or b"{}", shape, depth_max=depth_max, example=example)
    except FalconQError:
        # Units are looked for only now, so that pulls and acks with plain numbers don't pay for them.
        if (plain := without_units(data)) is data:
            raise
    return read_body(plain, shape, depth_max=depth_max, example=example)


async def refuse_body(request: Request) -> None:
    """Raises: bad_request unless the body is empty, or is `{}`, which many HTTP clients send with every POST."""
    if _NO_BODY.fullmatch(await request.body()) is None:
        raise bad_field("body", f"{request.method} {request.route.pattern} takes no body; send an empty one")


def condition_of(request: Request) -> int:
    """Returns the version that the request's conditional headers ask for. Raises: bad_request, precondition_failed."""
    if_match, if_none_match = request.header(IF_MATCH.name), request.header(IF_NONE_MATCH.name)
    return read_condition(if_match, if_none_match, may_create=request.method == "PUT")


def prefers(request: Request, preference: str) -> bool:
    """Returns whether `Prefer` (RFC 7240) has this preference. One header may list several, with commas."""
    if not (values := request.headers("Prefer")):
        return False
    preferences = ",".join(values).lower().replace(" ", "").replace('"', "").split(",")
    return any(each.partition(";")[0] == preference for each in preferences)


def next_page(request: Request, limit: int, after: str | None, *filters: Parameter) -> dict[str, str]:
    """Returns the `Link` header for the next page with the same filters, or no header if `after` is None."""
    kept = request.parameters.given(filters)
    return {} if after is None else link_to(request, {**kept, "max": limit, "after": after})


def link_to(request: Request, parameters: Mapping[str, int | str]) -> dict[str, str]:
    """Returns the `Link` header for a next page with these parameters, and with the same consistency as this one."""
    asked, path = request.parameters, request.route.pattern.format_map(request.variables)
    if asked.has(CONSISTENCY) and asked.text(CONSISTENCY) == LINEARIZABLE:
        parameters = {**parameters, CONSISTENCY.name: LINEARIZABLE}
    if asked.has(SHARD):
        parameters = {**parameters, SHARD.name: asked.text(SHARD) or ""}
    return {"Link": f'<{path}?{urlencode(parameters, safe=":")}>; rel="next"'}
