"""Parses the heads (request line and headers) of ordinary requests, at a cost that is independent of header values.

Header values change with every request (request ids, trace ids, idempotency keys), but request lines and lists of
header names repeat. So a head is split with a few string operations, and the checks of its request line and of its
names are cached. A head that equals a recent one is not parsed again.

Rules:
- Only a strict subset of HTTP/1.1 is accepted: printable ASCII, a known length, and a connection that stays open.
- Everything else is left to aiohttp, which also decides what is an error. This parser accepts nothing that aiohttp
  would refuse.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache

from aiohttp.http_parser import SINGLETON_HEADERS
from multidict import CIMultiDict

from falconq_cluster.common import min_release
from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.gateway.declarations import HttpOperation
from falconq_cluster.server.gateway.http.routing import Route, Router

HEAD_BYTES_MAX = 32_768
"""Longer heads are left to aiohttp."""
HEADERS_MAX = 100
"""A request with more headers is refused. Apache and Envoy have the same limit."""
CACHED_MAX = 4096
CACHED_CHARS_MAX = 2048
"""The longest request line, or list of header names, that is cached. Requests with longer ones are left to aiohttp.

This keeps each of the two caches below about 16 MiB.
"""
RECENT_MAX = 128
"""This many whole heads are cached. They take at most 4 MiB, plus their parsed forms."""
LENGTH_DIGITS_MAX = 9

_PRINTABLE = bytes(range(0x20, 0x7F))
_REQUEST_LINE = re.compile(
    r"(GET|POST|PUT|PATCH|DELETE) ((?:/[A-Za-z0-9_:~-][A-Za-z0-9._:~-]*+)++|/)(?:\?([!$-;=?-Z_a-z~]*))? HTTP/1\.1"
)
_NAME = re.compile(r"[a-z0-9_.-]+")
_LEFT_TO_AIOHTTP = frozenset(
    ("transfer-encoding", "expect", "upgrade", "te", "trailer", "proxy-connection", "sec-websocket-key1")
)
"""These headers change how the request or the connection is read."""
_SINGLE = SINGLETON_HEADERS | {"connection"}
_OF_BROWSERS = frozenset(("origin", "sec-fetch-site"))
_PLAIN = frozenset(
    ("content-type", "accept", "idempotency-key", "traceparent", "tracestate", "use-reserve", "falconq-min-release")
)
"""The fast path for publishes handles these headers itself, so a request with them still has `Head.is_plain`."""


@dataclass(slots=True)
class Head:
    """The request line and the headers of one request."""

    method: str
    route: Route
    operation: HttpOperation
    variables: Mapping[str, str]
    query: str
    headers: CIMultiDict[str]
    body_bytes: int
    is_plain: bool
    """Whether the request is simple enough for the fast path of publishes.

    It then has no query, and no header that the gateway would act on, apart from those in `_PLAIN`.
    """
    raw: bytes = b""
    """The head as it arrived."""


_Target = tuple[str, Route, HttpOperation, Mapping[str, str], str]
"""The method, route, operation, path variables and query of a request line."""


class Heads:
    """Parses the heads of one node's requests."""

    def __init__(self, router: Router, *, line_bytes_max: int) -> None:
        """A head with a line that reaches `line_bytes_max` is left to aiohttp."""
        self._router = router
        self._line_bytes_max = line_bytes_max
        self._target = lru_cache(CACHED_MAX)(self._find_target)
        self._are_plain: dict[tuple[str, str], bool | None] = {}
        """Caches the results of `_check_names`, by the operation's id and the request's list of header names."""
        self.read = lru_cache(RECENT_MAX)(self._parse)

    def _parse(self, data: bytes) -> Head | None:
        """Parses a head that ends with its empty line. Returns None if it is left to aiohttp."""
        first, *lines = data[:-4].decode("latin-1").split("\r\n")
        # The line breaks must be the only bytes that are not printable.
        if len(data.translate(None, _PRINTABLE)) != 2 * len(lines) + 4 or len(first) > CACHED_CHARS_MAX:
            return None
        if len(data) >= self._line_bytes_max and max(map(len, (first, *lines))) >= self._line_bytes_max:
            return None
        target = self._target(first)
        if target is None:
            return None
        method, route, operation, variables, query = target
        headers: CIMultiDict[str] = CIMultiDict()
        names = ""
        for line in lines:
            name, colon, value = line.partition(":")
            headers.add(name, value.strip())
            names += name + colon + "\n"
        try:
            is_plain = self._are_plain[operation.id, names]
        except KeyError:
            if len(names) > CACHED_CHARS_MAX:
                return None
            if len(self._are_plain) >= CACHED_MAX:
                self._are_plain.clear()
            is_plain = self._are_plain[operation.id, names] = _check_names(operation, names)
        length = headers.get("Content-Length", "0")
        if is_plain is None or not length.isdecimal() or len(length) > LENGTH_DIGITS_MAX:
            return None
        if headers.get("Connection", "keep-alive").lower() != "keep-alive":
            return None
        is_plain = is_plain and not query and min_release.is_met(headers.get(min_release.HEADER, min_release.RELEASE))
        return Head(method, route, operation, variables, query, headers, int(length), is_plain, data)

    def _find_target(self, line: str) -> _Target | None:
        match = _REQUEST_LINE.fullmatch(line)
        if match is None:
            return None
        method, path, query = match.groups("")
        try:
            route, variables = self._router.find(method, path)
        except FalconQError:
            return None
        return method, route, route.operation(method), variables, query


def _check_names(operation: HttpOperation, listed: str) -> bool | None:
    """Returns whether these header names allow `Head.is_plain`, or None if aiohttp must parse the request.

    In `listed`, each name is followed by a colon and a line break.
    """
    *names, rest = listed.lower().split(":\n")
    if rest or "host" not in names or len(names) >= HEADERS_MAX or not all(map(_NAME.fullmatch, names)):
        return None
    if _LEFT_TO_AIOHTTP.intersection(names) or any(names.count(name) > 1 for name in _SINGLE):
        return None
    checked = {name.lower() for name in operation.readable_headers} | _OF_BROWSERS
    prefixes = ("falconq-", *operation.header_prefixes)
    return not any(name in checked or name.startswith(prefixes) for name in names if name not in _PLAIN)
