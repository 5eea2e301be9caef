"""Builds the overview: members, events, and a page of topics with their consumers.

Its parts have the same form as the responses of other routes, and need the same roles. Each topic is read in a loop
iteration of its own, and the result is shared by all clients that stream the overview.
"""

import asyncio
from contextlib import suppress
from typing import Annotated

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.topics import TopicInfo
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.gateway.declarations import describe
from falconq_cluster.server.gateway.ports import ClusterEvent, NodeStatus
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.routes.consuming.consumers import ConsumerAnswer, shown_consumer
from falconq_cluster.server.gateway.routes.operating.cluster import ClusterAnswer
from falconq_cluster.server.gateway.routes.topics import TopicAnswer, shown_topic

REFRESH_MS = 2000
EVENTS_MAX = 500
EVENTS_SHOWN = 20
TOPICS_SHOWN = 50
CONSUMERS_SHOWN = 10
CONSUMERS_SHOWN_OF_ONE = 100
"""The most consumers that the overview shows when the request names a single topic."""


class EventAnswer(msgspec.Struct, frozen=True):
    """Something that happened to the cluster."""

    id: Annotated[str, describe("Id of the event, the same on all nodes.")]
    at: Annotated[str, describe("When it happened, by the clock of `node` or of the log.", format="date-time")]
    node: Annotated[str | None, describe("Member that saw it; null for an event in the log.")]
    event: Annotated[str, describe("Stable name, such as `leader_changed`.")]
    text: Annotated[str, describe("What happened, as a sentence.")]
    topic: Annotated[str | None, describe("Topic that it is about; null if there is none.")]


class TopicOverviewAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """A topic with its counts and its first consumers."""

    info: Annotated[TopicAnswer, describe("The topic.")]
    read_ms: Annotated[int, describe("When this was read, in ms since an arbitrary start of this node; for rates.")]
    appended: Annotated[dict[str, int], describe("Level -> number of messages ever appended.")]
    depth: Annotated[dict[str, int], describe("Level -> number of retained messages.")]
    consumers: Annotated[list[ConsumerAnswer] | None, describe("Its first consumers; null without the role `consume`.")]
    more_consumers: Annotated[bool, describe("Whether it has more consumers than these.")]


class OverviewAnswer(msgspec.Struct, frozen=True):
    """The cluster at a glance."""

    cluster: Annotated[ClusterAnswer, describe("The members.")]
    events: Annotated[list[EventAnswer], describe(f"The latest {EVENTS_SHOWN} events, the newest first.")]
    topics: Annotated[list[TopicOverviewAnswer], describe(f"Up to {TOPICS_SHOWN} topics, sorted by name.")]
    next: Annotated[str | None, describe("Value of `after` for the next page; null on the last page.")]


def shown_event(event: ClusterEvent) -> EventAnswer:
    return EventAnswer(event.id, rfc3339(event.at_ms), event.node or None, event.event, event.text, event.topic or None)


class Overviews:
    """Reads the overviews of one node."""

    def __init__(self, service: Broker, node: NodeStatus, clock: Clock) -> None:
        self._service = service
        self._node = node
        self._clock = clock
        self._edition = (0, 0)
        self._topics: dict[tuple[str, int], msgspec.Raw] = {}
        """Caches each topic's JSON by (topic, maximum number of consumers), until the value of `edition` changes."""
        self._reading = asyncio.Lock()
        """Lets one request read at a time. All streams wake together, so their work would add up in one iteration."""

    def edition(self) -> tuple[int, int]:
        """Returns a value that changes when there is something new to show."""
        return self._clock.monotonic_ms() // REFRESH_MS, self._node.events_count

    def forget(self) -> None:
        self._topics.clear()

    async def read(self, caller: Caller, *, after: str, topic: str | None, deadline_ms: int) -> bytes:
        """Returns an `OverviewAnswer` on one line, without topics that are missing or that the caller may not see.

        Raises: overloaded, if it is not read by the deadline.
        """
        try:
            async with asyncio.timeout((deadline_ms - self._clock.monotonic_ms()) / 1000):
                return await self._read(caller, after, topic)
        except TimeoutError:
            raise FalconQError("overloaded", "the overview was not read in time; retry, or use another node") from None

    async def _read(self, caller: Caller, after: str, topic: str | None) -> bytes:
        found: list[TopicInfo] = []
        if topic is not None and caller.sees(topic):
            with suppress(FalconQError):
                found = [await self._service.topic(topic)]
        async with self._reading:
            await asyncio.sleep(0)
            if self._edition != self.edition():
                self._edition = self.edition()
                self.forget()
            if topic is None:
                found = list(self._service.topics_after(after, TOPICS_SHOWN + 1, caller.sees))
            most = CONSUMERS_SHOWN if topic is None else CONSUMERS_SHOWN_OF_ONE
            topics = []
            for info in found[:TOPICS_SHOWN]:
                key = info.topic, most if caller.may(Role.CONSUME, info.topic) else 0
                if (shown := self._topics.get(key) or await self._read_topic(info, key[1])) is not None:
                    topics.append(shown)
        events = [shown_event(each) for each in self._node.events(EVENTS_SHOWN, caller.sees)]
        following = found[TOPICS_SHOWN - 1].topic if len(found) > TOPICS_SHOWN else None
        return encode({"cluster": self._node.status(), "events": events, "topics": topics, "next": following})

    async def _read_topic(self, info: TopicInfo, consumers_max: int) -> msgspec.Raw | None:
        """Builds and caches the JSON of one topic for the overview. Returns None if the topic was deleted meanwhile."""
        await asyncio.sleep(0)
        try:
            partitions = self._service.partitions(info.topic)
        except FalconQError:
            return None
        consumers, has_more = None, False
        if consumers_max:
            page, has_more = await self._service.consumers_after(info.topic, "", consumers_max)
            consumers = [shown_consumer(each) for each in page]
        response = TopicOverviewAnswer(
            info=shown_topic(info),
            read_ms=self._clock.monotonic_ms(),
            appended={name: sum(each.appended.get(name, 0) for each in partitions) for name in info.config.levels},
            depth={name: sum(each.depth.get(name, 0) for each in partitions) for name in info.config.levels},
            consumers=consumers,
            more_consumers=has_more,
        )
        shown = self._topics[info.topic, consumers_max] = msgspec.Raw(msgspec.json.encode(response))
        return shown
