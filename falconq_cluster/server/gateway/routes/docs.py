"""Serves the API reference: /v1/openapi.json for programs, /v1/docs for people, and / as the entry point.

The document is built once. The page loads it from this node, and loads nothing from anywhere else.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import cached_property
from importlib.resources import files
from typing import Annotated

import msgspec

from falconq_cluster import __version__
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.gateway.declarations import HttpOperation, HttpReply, Text, describe
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.revalidated import IF_NONE_MATCH, Tagged, revalidated, tagged
from falconq_cluster.server.gateway.routes.base import READ, Backend, Routes
from falconq_cluster.server.gateway.routes.openapi import document

ACCEPT = Text(name="Accept", text="`text/html`, as browsers send it, leads to the dashboard.")


class StartAnswer(msgspec.Struct, frozen=True):
    """The paths from which to continue."""

    name: Annotated[str, describe("Name of the program.")] = "FalconQ Cluster"
    version: Annotated[str, describe("Its version.")] = __version__
    dashboard: Annotated[str, describe("The dashboard.")] = "/dashboard"
    docs: Annotated[str, describe("The API reference as a web page.")] = "/v1/docs"
    openapi: Annotated[str, describe("The OpenAPI document.")] = "/v1/openapi.json"
    topics: Annotated[str, describe("All topics.")] = "/v1/topics"
    cluster: Annotated[str, describe("The cluster as seen by this node.")] = "/v1/cluster"
    metrics: Annotated[str, describe("The node's metrics.")] = "/metrics"


HTML = "text/html; charset=utf-8"
PAGE_REPLIES = (
    HttpReply(
        text="The page, loaded entirely from this node.",
        body={"type": "string"},
        content_type=HTML,
        headers=("ETag", "Cache-Control", "Content-Security-Policy"),
    ),
    HttpReply(
        text="The known version is current.",
        status=304,
        headers=("ETag", "Cache-Control", "Content-Security-Policy"),
    ),
)
"""Both web pages have these responses."""
POLICY = {
    "Content-Security-Policy": "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; "
    "img-src data:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
}
"""Inline scripts are safe here: the page's own script inserts external data only as text."""

START = HttpOperation(
    id="getStart",
    summary="List the entry points, or redirect a browser to the dashboard",
    tag="Operations",
    role=Role.EVERYBODY,
    is_page=True,
    headers=(ACCEPT,),
    replies=(
        HttpReply(
            text="Paths of the node.",
            body=StartAnswer,
            headers=("Vary",),
        ),
        HttpReply(text="For browsers: the dashboard.", status=302, headers=("Location", "Vary")),
    ),
)
OPENAPI = HttpOperation(
    id="getOpenapi",
    summary="Get the OpenAPI document",
    tag="Operations",
    role=Role.EVERYBODY,
    headers=(IF_NONE_MATCH,),
    replies=(
        HttpReply(text="All routes, in OpenAPI 3.1.", body={"type": "object"}, headers=("ETag", "Cache-Control")),
        HttpReply(text="The known version is current.", status=304, headers=("ETag", "Cache-Control")),
    ),
)
DOCS = HttpOperation(
    id="getDocs",
    summary="Open the API reference",
    tag="Operations",
    role=Role.EVERYBODY,
    is_page=True,
    headers=(IF_NONE_MATCH,),
    replies=PAGE_REPLIES,
)


class DocsRoutes(Routes):
    """Describes all routes, including its own."""

    def __init__(self, backend: Backend, all_routes: Callable[[], Sequence[Route]]) -> None:
        super().__init__(backend)
        self._all_routes = all_routes

    def routes(self) -> list[Route]:
        return [
            Route(READ, "/", self.start, START),
            Route(READ, "/v1/openapi.json", self.openapi, OPENAPI),
            Route(READ, "/v1/docs", self.docs, DOCS),
        ]

    async def start(self, request: Request) -> Response:
        """Leads browsers to the dashboard, and tells programs the paths."""
        if "text/html" in (request.header(ACCEPT.name) or ""):
            # The location is relative, so that it keeps the path prefix of a proxy.
            return Response(b"", status=302, headers={"Location": "dashboard", "Vary": "Accept"})
        return Response(encode(StartAnswer()), headers={"Vary": "Accept"})

    @cached_property
    def _document(self) -> asyncio.Future[Tagged]:
        """A thread builds it, because that takes a tenth of a second."""
        routes = self._all_routes()
        return asyncio.get_running_loop().run_in_executor(None, lambda: tagged(encode(document(routes)), JSON))

    @cached_property
    def _page(self) -> Tagged:
        return tagged(files(__package__).joinpath("docs.html").read_bytes(), HTML)

    async def openapi(self, request: Request) -> Response:
        return revalidated(request, await asyncio.shield(self._document))

    async def docs(self, request: Request) -> Response:
        return revalidated(request, self._page, POLICY)
