"""Routes that show the cluster's events and its overview, as JSON or as Server-Sent Events.

The number of streams is bounded, and all wake together. A token may open another stream only while it has fewer streams
than the limit still leaves free, so one token can take at most half of them. A stream ends when the node stops. A
stream with a token also ends after a minute, so that the token is checked again.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from itertools import dropwhile
from typing import Annotated

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import EVENT_STREAM, Response
from falconq_cluster.server.broker.quotas.token_quotas import Usage
from falconq_cluster.server.gateway.declarations import HttpOperation, HttpReply, Name, Number, Scope, Text, describe
from falconq_cluster.server.gateway.http.access import has_lost_access
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.events import HEARTBEAT, RETRY
from falconq_cluster.server.gateway.routes.base import READ, Backend, Routes
from falconq_cluster.server.gateway.routes.operating.overview import (
    EVENTS_MAX,
    EventAnswer,
    OverviewAnswer,
    Overviews,
    shown_event,
)

LOOK_MS = 250
"""How often a stream checks for new events. All events within this time are sent in one write."""
TOKEN_CHECK_MS = 60_000

ACCEPT = Text(name="Accept", text=f"`{EVENT_STREAM}` for a stream.")
STREAM = HttpReply(text="A stream.", body={"type": "string"}, content_type=EVENT_STREAM, headers=("Cache-Control",))
MAX = Number(name="max", text="Maximum number of past events in the response.", least=1, most=EVENTS_MAX, default=100)
LAST_EVENT_ID = Text(name="Last-Event-ID", text="A stream continues after this event, if the node still knows it.")


class EventsAnswer(msgspec.Struct, frozen=True):
    """The latest events of the cluster, the newest first."""

    node: Annotated[str, describe("Id of the responding node.")]
    events: Annotated[list[EventAnswer], describe("Up to 500 events, the same on all connected members.")]


EVENTS = HttpOperation(
    id="listClusterEvents",
    is_diagnostic=True,
    scope=Scope.SHARD,
    summary="List the cluster's events",
    tag="Operations",
    role=Role.ANY,
    is_stream=True,
    text="Events report new leaders, members, versions, snapshots, low disks, expired consumers, dead letters, "
    "exceeded quotas, and deleted or purged topics. A stream has the past events, and then each new one. "
    "Events about a topic are shown to tokens that have a role for it.",
    parameters=(MAX,),
    headers=(ACCEPT, LAST_EVENT_ID),
    replies=(HttpReply(text="The latest events, the newest first.", body=EventsAnswer), STREAM),
)
AFTER = Name(name="after", text="Last topic on the previous page.")
TOPIC = Name(name="topic", text="Show only this topic.")
OVERVIEW = HttpOperation(
    id="getOverview",
    scope=Scope.SHARD,
    summary="Get members, events, topics and consumers at once",
    tag="Operations",
    role=Role.ANY,
    is_stream=True,
    has_large_responses=True,
    text="A stream sends this response every two seconds, and after each event of the cluster.",
    parameters=(AFTER, TOPIC),
    headers=(ACCEPT,),
    replies=(HttpReply(text="What the token may see.", body=OverviewAnswer), STREAM),
)

NextPart = Callable[[], Awaitable[bytes]]


class WatchRoutes(Routes):
    """Serves the events and the overview of one node, once or as a stream."""

    def __init__(self, backend: Backend) -> None:
        super().__init__(backend)
        self._overviews = Overviews(backend.service, backend.node, backend.clock)
        self._streams_max = backend.limits.watchers_max
        self._streams: Counter[Usage | None] = Counter()
        """Counts the open streams of each token. The key is None while access control is off."""

    def routes(self) -> list[Route]:
        return [
            Route(READ, "/v1/cluster/events", self.events, EVENTS),
            Route(READ, "/v1/cluster/overview", self.overview, OVERVIEW),
        ]

    async def events(self, request: Request) -> Response:
        limit = request.parameters.number_or_default(MAX)
        past = self._node.events(EVENTS_MAX, request.caller.sees)
        if not _wants_stream(request):
            return Response(encode(EventsAnswer(self._node.node_id, [shown_event(each) for each in past[:limit]])))
        last_id = request.header(LAST_EVENT_ID.name)
        seen = {each.id for each in list(dropwhile(lambda each: each.id != last_id, past)) or past[limit:]}

        async def new_events() -> bytes:
            # Events are compared by id, because an event of another member may arrive after later ones.
            nonlocal seen
            known = self._node.events(EVENTS_MAX, request.caller.sees)
            new, seen = [each for each in reversed(known) if each.id not in seen], {each.id for each in known}
            parts = (b"id: %b\ndata: %b\n" % (each.id.encode(), encode(shown_event(each))) for each in new)
            return b"".join(parts) or HEARTBEAT

        return await self._stream(request, new_events)

    async def overview(self, request: Request) -> Response:
        query = request.parameters
        after, topic = query.name(AFTER) or "", query.name(TOPIC)
        self._overviews.forget()  # Clear the cache, so that a client sees the change that it has just made.
        read = partial(self._overviews.read, request.caller, after=after, topic=topic)
        if not _wants_stream(request):
            return Response(await read(deadline_ms=request.deadline_ms))
        timeout_ms = request.deadline_ms - self._clock.monotonic_ms()

        async def next_overview() -> bytes:
            try:
                return b"data: %b\n" % await read(deadline_ms=self._clock.monotonic_ms() + timeout_ms)
            except FalconQError:
                return HEARTBEAT  # Skipping this overview loses nothing, because the next one is complete.

        return await self._stream(request, next_overview)

    async def _stream(self, request: Request, next_part: NextPart) -> Response:
        """Starts a stream. Raises: overloaded."""
        token, free_count = request.caller.usage, self._streams_max - self._streams.total()
        if free_count <= 0:
            text = f"{self._streams_max} streams watch this node (watchers_max); request JSON, or use another node"
            raise FalconQError("overloaded", text)
        if token is not None and self._streams[token] >= free_count:
            text = f"{token.whose} has {self._streams[token]} of this node's {self._streams_max} streams (watchers_max)"
            raise FalconQError("overloaded", f"{text}, and the rest is for others; request JSON, or use another node")
        stream = self._parts(request, next_part)
        # Start the generator now. Only a started one runs its `finally` when closed, which must happen even if the
        # client reads nothing.
        await anext(stream)
        return Response(b"", content_type=EVENT_STREAM, headers={"Cache-Control": "no-store"}, stream=stream)

    async def _parts(self, request: Request, next_part: NextPart) -> AsyncGenerator[bytes]:
        """Yields one empty part, then the stream."""
        now_ms = self._clock.monotonic_ms
        token = request.caller.usage
        until_ms, shown = now_ms() + TOKEN_CHECK_MS, None
        self._streams[token] += 1
        try:
            yield b""
            yield RETRY
            while not self._is_draining() and (token is None or now_ms() < until_ms):
                if (unfit := self._service.unfit) is not None and not unfit.serves_reads:
                    break
                if shown != (shown := self._overviews.edition()):
                    part = await next_part()
                    if has_lost_access(request):
                        break
                    yield part
                    del part  # It must not stay in memory while the stream waits.
                await asyncio.sleep((LOOK_MS - now_ms() % LOOK_MS + 1) / 1000)
        finally:
            self._streams -= Counter([token])  # Subtracting a Counter also removes a token whose count reaches 0.


def _wants_stream(request: Request) -> bool:
    return request.method == "GET" and EVENT_STREAM in (request.header(ACCEPT.name) or "")
