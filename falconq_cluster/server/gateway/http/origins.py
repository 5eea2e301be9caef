"""Origin checks: which browser pages may send requests, and which host names the node accepts.

Rules:
- Only the node's own pages and the origins in `cors_origins` may act.
- The browser's own headers decide: `Sec-Fetch-Site`, and `Origin` on all methods except GET and HEAD.
- A page behind a proxy that changes `Host` is admitted if the browser states that it is of the same origin.
- A browser that sends neither header may not use a GET that changes something.
- Programs send no such headers and are admitted. Why: docs/internals/design.md.
- A name that only foreign DNS points at the node (DNS rebinding) is refused for every client, because a page can pose
  as a program. A node with tokens checks names only if `http_hosts` is set, since such a page has no token.
"""

import ipaddress
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from aiohttp.hdrs import HOST, ORIGIN
from multidict import istr

from falconq_cluster.common.errors import FalconQError, quoted
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.gateway.declarations import RESPONSE_HEADERS, HttpOperation
from falconq_cluster.server.gateway.http.routing import Route

ANY = "*"
_FETCH_SITE = istr("Sec-Fetch-Site")
SAFE_METHODS = ("GET", "HEAD")
"""For these methods, browsers send `Origin` only if a script wants to read the response (Fetch, section 3.2.5)."""
OWN_SITES = ("same-origin", "none")
"""`Sec-Fetch-Site` has these values for the node's own pages and for typed addresses (Fetch Metadata, section 2.4)."""
BROWSER = "Mozilla/"
"""Every browser's `User-Agent` begins like this. A page cannot change it in a request to another origin."""
DEFAULT_PORTS = {"http": ":80", "https": ":443"}
PREFLIGHT_SECONDS = 600
KNOWN_MAX = 256
"""The size of the cache of checked hosts. Clients choose the header, so the cache needs a limit."""
READABLE = ", ".join(
    [name for name in RESPONSE_HEADERS if name not in ("Cache-Control", "Content-Security-Policy")] + ["Allow"]
)
"""The response headers that pages of other origins may read. Browsers always expose `Cache-Control`."""

_LOOPBACK = re.compile(r"127(\.[0-9]+){3}")
_HEADER_NAMES = re.compile(r"[\w!#$%&'*+.^`|~, -]{1,2000}", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class PageRules:
    """Settings for pages and host names."""

    own_hosts: frozenset[str]
    """Host names of the node and the members, in lower case."""
    hosts: frozenset[str]
    """The names in `http_hosts`. `*.example.org` matches all names below that domain, and `*` matches all names."""
    cors_origins: frozenset[str]


class Origins:
    """Admits or refuses requests by their headers, and responds to preflights."""

    def __init__(
        self, rules: PageRules, requires_token: Callable[[], bool], further_headers: Sequence[str] = ()
    ) -> None:
        """Admitted pages may read the response headers of the native API, and these further ones."""
        readable = ", ".join((READABLE, *further_headers))
        self._names = rules.own_hosts | rules.hosts
        self._suffixes = tuple(name[1:] for name in rules.hosts if name.startswith("*."))
        self._is_any_host = ANY in rules.hosts
        self._has_list, self._requires_token = bool(rules.hosts), requires_token
        self._allowed = rules.cors_origins
        self._known: dict[str, bool] = {}
        self._heads = {
            origin: f"Access-Control-Allow-Origin: {origin}\r\nAccess-Control-Expose-Headers: {readable}\r\n"
            + ("" if origin == ANY else "Vary: Origin\r\n")
            for origin in rules.cors_origins
        }

    def check(self, method: str, operation: HttpOperation, headers: Mapping[str, str]) -> None:
        """Returns if the request may be served. Raises: foreign_page, unknown_host."""
        get = headers.get
        origin, site, host = get(ORIGIN), get(_FETCH_SITE), get(HOST)
        is_known = host is None or self._known.get(host) or self._knows(host)
        is_known = is_known or (not self._has_list and self._requires_token())
        if origin is None and site is None and is_known and not (method in SAFE_METHODS and operation.changes):
            return  # Fast path: most requests come from programs.
        if operation.is_open or (origin is not None and self._allows(origin)):
            return
        if origin is not None and not (_is_own(origin, host or "") or _is_vouched_for(origin, site)):
            # Browsers send Origin for module scripts. The dashboard needs its scripts to show why it is refused.
            is_script = operation.is_dashboard and not operation.is_page and method in SAFE_METHODS
            if not is_script:
                raise _foreign_origin(origin, host or "")
        if site is not None and site not in OWN_SITES and not _is_link(operation, headers):
            raise _foreign_site(site)
        if not is_known:
            raise _unknown_host(host or "")
        is_browser = headers.get("User-Agent", "").startswith(BROWSER)
        if is_browser and origin is None and site is None and operation.changes and method in SAFE_METHODS:
            self._check_referrer(headers.get("Referer", ""), host or "")

    def _check_referrer(self, referrer: str, host: str) -> None:
        """For a GET over plain HTTP to another machine, a browser sends at most `Referer` to identify the page."""
        if not _is_own("/".join(referrer.split("/")[:3]), host):
            raise FalconQError(
                "foreign_page",
                f"{BROWSER} in User-Agent means a browser, no header names the page that sent the request, and the "
                f"request takes messages: use POST where the route has it, or a program with its own User-Agent",
                details={"field": "User-Agent"},
            )

    def _allows(self, origin: str) -> bool:
        return ANY in self._allowed or origin.lower() in self._allowed

    def _knows(self, host: str) -> bool:
        known = self._known.get(host)
        if known is None:
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            known = self._known[host] = self._find(host)
        return known

    def _find(self, host: str) -> bool:
        name = _name_of(host)
        if self._is_any_host or name in self._names or name.endswith(self._suffixes):
            return True
        # Nobody can register a name without a dot, such as that of a container, in public DNS.
        return (name != "" and "." not in name) or name.endswith(".localhost") or _is_address(name)

    def preflight(self, route: Route, headers: Mapping[str, str]) -> Response:
        """Responds to a CORS preflight (Fetch, section 4.8). Raises: foreign_page."""
        origin = headers.get("Origin", "")
        if not self._allows(origin):
            raise _foreign_origin(origin, headers.get("Host", ""))
        response = {
            "Access-Control-Allow-Methods": ", ".join(route.methods),
            "Access-Control-Max-Age": str(PREFLIGHT_SECONDS),
        }
        wanted = headers.get("Access-Control-Request-Headers", "")
        if _HEADER_NAMES.fullmatch(wanted):
            # All headers are allowed here. The request itself is refused if its route does not know one.
            response["Access-Control-Allow-Headers"] = wanted
        return Response(b"", status=204, headers=response)

    def head(self, headers: Mapping[str, str]) -> str:
        """Returns the header lines that let an admitted page read the response."""
        if not self._heads:
            return ""
        if ANY in self._heads:
            return self._heads[ANY] if "Origin" in headers else ""
        return self._heads.get(headers.get("Origin", "").lower(), "Vary: Origin\r\n")


def _foreign_origin(origin: str, host: str) -> FalconQError:
    text = (
        f"the request comes from a page of {quoted(origin)}, but the node was reached as {quoted(host)}; if a proxy is "
        "in between, make it pass on the Host header with its port (nginx: proxy_set_header Host $http_host); "
        "if the page is another one of yours, add its origin to cors_origins; a program should not send Origin"
    )
    return FalconQError("foreign_page", text, details={"origin": origin[:200]})


def _foreign_site(site: str) -> FalconQError:
    text = (
        f"the request comes from a page of another site (Sec-Fetch-Site: {site[:20]}); if that page is yours, add its "
        "origin to cors_origins and use fetch or EventSource; a program should not send Sec-Fetch-Site"
    )
    return FalconQError("foreign_page", text, details={"site": site[:20]})


def _unknown_host(host: str) -> FalconQError:
    text = (
        f"the node is not known as '{_name_of(host)[:200]}': use its address, localhost or a member's name, or add "
        "this name to the node's setting http_hosts"
    )
    return FalconQError("unknown_host", text, details={"field": "Host", "host": host[:200]})


def _is_vouched_for(origin: str, site: str | None) -> bool:
    """Whether the browser states that the page sent the request to its own origin, whatever a proxy did to `Host`.

    Browsers send `Sec-Fetch-Site` only over TLS and to the local machine, where DNS rebinding does not work.
    """
    scheme, _, authority = origin.lower().partition("://")
    name = _name_of(authority)
    is_local = name in ("localhost", "::1") or name.endswith(".localhost") or _LOOPBACK.fullmatch(name) is not None
    return site == "same-origin" and (scheme == "https" or (scheme == "http" and is_local))


def _is_link(operation: HttpOperation, headers: Mapping[str, str]) -> bool:
    """Whether a person followed a link to a page for people, as a top-level document."""
    is_opened = headers.get("Sec-Fetch-Mode") == "navigate" and headers.get("Sec-Fetch-Dest") == "document"
    return operation.is_page and is_opened


def _is_own(origin: str, host: str) -> bool:
    """Whether the origin matches the `Host` header; the scheme is ignored, because TLS may end before the node."""
    scheme, _, authority = origin.lower().partition("://")
    port = DEFAULT_PORTS.get(scheme)
    return port is not None and authority != "" and authority.removesuffix(port) == host.lower().removesuffix(port)


def _name_of(host: str) -> str:
    """The name in a `Host` header, without port and trailing dot."""
    if host.startswith("["):
        return host[1 : host.find("]")]
    return host.partition(":")[0].lower().removesuffix(".")


def _is_address(name: str) -> bool:
    """Addresses need no DNS, so they are safe. Browsers treat names that end in a number as such (URL, section 3.5)."""
    if name.rpartition(".")[2].isdecimal():
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
