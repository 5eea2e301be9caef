"""Lets a handler use other routes in the name of its caller.

An inner request is authorised, audited and relayed to its shard as if the caller had sent it. So a handler that reaches
several topics repeats none of those rules, and it stops as soon as its caller's token is revoked.
"""

import asyncio
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Any

import msgspec
from multidict import CIMultiDict

from falconq_cluster.common.errors import ERROR_CODES, FalconQError
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.gateway.http.access import AUTHORIZATION
from falconq_cluster.server.gateway.http.routing import Request, Router

_decode = msgspec.json.Decoder(float_hook=float).decode
"""Its hook lets it read a stored message with a number such as 1e400."""


class _Problem(msgspec.Struct):
    code: str
    detail: str
    details: dict[str, object] | None = None


class _InnerRequest(Request):
    """A request that has only the connection and the token of another one."""

    __slots__ = ("_body", "_path")

    def __init__(self, outer: Request, router: Router, method: str, target: str, body: bytes) -> None:
        path, _, query = target.partition("?")
        route, variables = router.find(method, path)
        headers = CIMultiDict({"Content-Type": JSON} if body else {})
        if AUTHORIZATION in outer.all_headers:
            headers[AUTHORIZATION] = outer.all_headers[AUTHORIZATION]
        super().__init__(outer.connection, method, route, variables, query, headers, outer.started_ns, 0)
        self.span = ""
        self._path = path
        self._body = body

    @property
    def raw_path(self) -> str:
        return self._path

    @property
    def raw_headers(self) -> list[tuple[bytes, bytes]]:
        return [(name.encode(), value.encode(errors="surrogateescape")) for name, value in self.all_headers.items()]

    async def body(self) -> bytes:
        return self._body


class InnerRequests:
    """Sends the inner requests of one request, one at a time."""

    def __init__(
        self,
        outer: Request,
        *,
        router: Router,
        serve: Callable[[Request], Awaitable[Response]],
        clock: Clock,
        timeout_ms: int,
    ) -> None:
        """Each inner request gets `timeout_ms`, but none outlasts the deadline of `outer`."""
        self._outer = outer
        self._router = router
        self._serve = serve
        self._clock = clock
        self._timeout_ms = timeout_ms

    def next_deadline_ms(self) -> int:
        """Returns the deadline of a step that begins now. Raises: overloaded if the outer request has no time left."""
        now_ms = self._clock.monotonic_ms()
        if now_ms >= self._outer.deadline_ms:
            raise FalconQError("overloaded", "the node did not finish in time; retry, with a longer waitMs if you can")
        return min(now_ms + self._timeout_ms, self._outer.deadline_ms)

    async def send(self, method: str, target: str, body: object = None) -> bytes:
        """Returns the body of a successful response. Raises: FalconQError."""
        await asyncio.sleep(0)  # A handler may respond without waiting, and many in a row would stall the loop.
        data = b"" if body is None else msgspec.json.encode(body)
        request = _InnerRequest(self._outer, self._router, method, target, data)
        request.deadline_ms = self.next_deadline_ms()
        response = await self._serve(request)
        if response.status >= HTTPStatus.BAD_REQUEST:
            raise _error_of(response)
        return response.body

    async def read(self, path: str, query: str = "") -> bytes:
        """Returns the body of a linearizable read. Raises: FalconQError."""
        consistency = "consistency=linearizable"
        return await self.send("GET", f"{path}?{query}&{consistency}" if query else f"{path}?{consistency}")

    async def find(self, path: str, query: str = "") -> dict[str, Any] | None:
        """Returns a resource as the API shows it, or None if it does not exist. Raises: FalconQError."""
        try:
            found: dict[str, Any] = _decode(await self.read(path, query))
        except FalconQError as error:
            if error.code.status != HTTPStatus.NOT_FOUND:
                raise
            return None
        return found


def _error_of(response: Response) -> FalconQError:
    """Returns the error with which another shard has responded."""
    problem = msgspec.json.decode(response.body, type=_Problem)
    code = problem.code if problem.code in ERROR_CODES else "internal"
    return FalconQError(code, problem.detail, details=problem.details)
