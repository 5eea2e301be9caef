"""Parsed heads of plain requests, cached by their bytes.

Rules:
- Clients repeat their heads byte for byte, so a head is looked up before it is parsed.
- Only a strict subset of HTTP/1.1 is read here: one head, a known length, no transfer encoding. aiohttp reads
  everything else, and decides what is wrong with it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from multidict import CIMultiDict

from falconq_cluster.errors import FalconQError
from falconq_cluster.gateway.declarations import HttpOperation
from falconq_cluster.gateway.http.routing import Route, Router

HEAD_BYTES_MAX = 4096
"""Longer heads are left to aiohttp."""
KNOWN_MAX = 4096
"""Heads that are kept: 16 MiB at most, and usually 1 MiB."""
LENGTH_DIGITS_MAX = 9

_REQUEST = re.compile(
    rb"(GET|POST|PUT|PATCH|DELETE) ((?:/[A-Za-z0-9_:~-][A-Za-z0-9._:~-]*+)++)(?:\?([!$-;=?-Z_a-z~]*))? HTTP/1\.1\r\n"
)
_HEADER = re.compile(rb"([A-Za-z0-9-]+): ?([!-~](?:[ -~]*[!-~])?)\r\n")
_LEFT_TO_AIOHTTP = frozenset(("transfer-encoding", "expect", "upgrade", "te", "trailer"))
"""Headers that change how the request or the connection is read."""
_PLAIN = frozenset(
    (
        "host",
        "user-agent",
        "accept",
        "accept-encoding",
        "accept-language",
        "authorization",
        "connection",
        "content-type",
        "content-length",
    )
)
_SINGLE = frozenset(("content-length", "host", "connection"))


@dataclass(slots=True)
class Head:
    """A request's head."""

    method: str
    route: Route
    operation: HttpOperation
    variables: Mapping[str, str]
    query: str
    headers: CIMultiDict[str]
    body_bytes: int
    is_plain: bool
    """Only the headers that every client sends, and no query: nothing in it needs a check of its own."""


class Heads:
    """Reads heads of one node's requests."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._known: dict[bytes, Head | None] = {}

    def read(self, data: bytes) -> Head | None:
        """The head in these bytes, up to and with its empty line; None if it is left to aiohttp."""
        try:
            return self._known[data]
        except KeyError:
            head = self._parse(data)
        if head is None or ("Idempotency-Key" not in head.headers and "traceparent" not in head.headers):
            # A head with one of them comes once, or seldom more.
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            self._known[data] = head
        return head

    def _parse(self, data: bytes) -> Head | None:
        request = _REQUEST.match(data)
        if request is None:
            return None
        headers: CIMultiDict[str] = CIMultiDict()
        position, end = request.end(), len(data) - 2
        while position < end:
            header = _HEADER.match(data, position)
            if header is None:
                return None
            name = header[1].decode()
            lower = name.lower()
            if lower in _LEFT_TO_AIOHTTP or (lower in _SINGLE and name in headers):
                return None
            headers.add(name, header[2].decode())
            position = header.end()
        length = headers.get("Content-Length", "0")
        if not length.isdecimal() or len(length) > LENGTH_DIGITS_MAX or "Host" not in headers:
            return None
        if headers.get("Connection", "keep-alive").lower() != "keep-alive":
            return None
        method, path = request[1].decode(), request[2].decode()
        try:
            route, variables = self._router.find(method, path)
        except FalconQError:
            return None
        is_plain = request[3] is None and all(name.lower() in _PLAIN for name in headers)
        query = (request[3] or b"").decode()
        return Head(method, route, route.operation(method), variables, query, headers, int(length), is_plain)
