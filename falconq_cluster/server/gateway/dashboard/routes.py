"""Serves the dashboard at /dashboard, and the files that it loads.

The files are the same for everybody: all data comes from the API, with the user's token. The content security policy
allows only these files. It also lets the page reach the other members, to find one that is alive when this node is not.
"""

import re
from collections.abc import Mapping
from functools import cached_property
from importlib.resources import files

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.gateway.declarations import HttpOperation, HttpReply
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.rendering.revalidated import IF_NONE_MATCH, Tagged, revalidated, tagged
from falconq_cluster.server.gateway.routes.base import READ, Routes
from falconq_cluster.server.gateway.routes.docs import HTML, PAGE_REPLIES

PAGE_FILE = "index.html"
TYPES = {".html": HTML, ".css": "text/css; charset=utf-8", ".js": "text/javascript; charset=utf-8"}
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'; connect-src 'self'"
)
_ADDRESS = re.compile(r"[A-Za-z0-9.-]+:\d+")
"""The policy has no syntax for IPv6 addresses, so they are left out."""

PAGE = HttpOperation(
    id="getDashboard",
    summary="Open the dashboard",
    tag="Operations",
    role=Role.EVERYBODY,
    text="The page asks for a token where access control is on, and shows what the token may see.",
    is_page=True,
    is_dashboard=True,
    headers=(IF_NONE_MATCH,),
    replies=PAGE_REPLIES,
)
FILE = HttpOperation(
    id="getDashboardFile",
    summary="Get a script or style sheet of the dashboard",
    tag="Operations",
    role=Role.EVERYBODY,
    is_dashboard=True,
    headers=(IF_NONE_MATCH,),
    replies=(
        *(
            HttpReply(text=text, body={"type": "string"}, content_type=TYPES[kind], headers=("ETag", "Cache-Control"))
            for kind, text in ((".js", "A script."), (".css", "The style sheet."))
        ),
        HttpReply(text="The known version is current.", status=304, headers=("ETag", "Cache-Control")),
    ),
    problems=("route_not_found",),
)


class DashboardRoutes(Routes):
    """Serves the page and its files."""

    def routes(self) -> list[Route]:
        return [
            Route(READ, "/dashboard", self.page, PAGE),
            Route(READ, "/dashboard/{file}", self.file, FILE),
        ]

    @cached_property
    def _files(self) -> Mapping[str, Tagged]:
        """Maps the name of each file to its content."""
        found = files(__package__).joinpath("static").iterdir()
        return {
            file.name: tagged(file.read_bytes(), TYPES[file.name[file.name.rindex(".") :]])
            for file in found
            if file.name.endswith(tuple(TYPES))
        }

    async def page(self, request: Request) -> Response:
        members = " ".join(self._others())
        policy = f"{POLICY} {members}".rstrip()
        return revalidated(request, self._files[PAGE_FILE], {"Content-Security-Policy": policy})

    async def file(self, request: Request) -> Response:
        name = request.variable("file")
        found = self._files.get(name)
        if found is None or name == PAGE_FILE:
            raise FalconQError("route_not_found", f"the dashboard has no file {name[:80]!r}; it is at /dashboard")
        return revalidated(request, found)

    def _others(self) -> list[str]:
        """Returns the members' addresses for clients and for operators."""
        nodes = self._node.status()["nodes"]
        assert isinstance(nodes, list)
        addresses = [str(node["httpAddress"]) for node in nodes]
        addresses += [str(report.admin_address) for node in nodes if (report := node.get("report"))]
        return [address for address in addresses if _ADDRESS.fullmatch(address)]
