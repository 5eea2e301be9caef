"""Collects the nodes, topics and consumers that `falconq top` shows.

Rates are computed from two successive samples, so the first sample has none. Each node is queried separately, so a
silent node is shown as such and does not hide the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from falconq_cluster.client import AsyncClient, Consumer, ProblemError, Topic
from falconq_cluster.client.answers import Cluster, Disk
from falconq_cluster.client.connections.credentials import Credentials
from falconq_cluster.client.connections.nodes import Nodes

NODE_S = 1.0
"""A frame waits this long for each node."""
TOPICS_MAX = 50
"""Consumers are fetched for this many topics, starting with the busiest and largest."""


@dataclass(frozen=True, slots=True)
class NodeRow:
    """A member of the cluster."""

    name: str
    state: str
    term: int | None
    lag_ms: int | None
    disk: Disk | None


@dataclass(frozen=True, slots=True)
class TopicRow:
    """A topic, and how fast it grows."""

    topic: Topic
    rate: float | None
    """Messages per second, minus those that retention removed. It is None in the first sample."""


@dataclass(frozen=True, slots=True)
class Overview:
    """One sample of the cluster."""

    at_s: float
    cluster: Cluster
    nodes: Sequence[NodeRow]
    topics: Sequence[TopicRow]
    """The fastest topics come first."""
    consumers: Sequence[Consumer]
    """Consumers are sorted by lag, and then by the age of their oldest message."""


class Watch:
    """Takes repeated samples of a cluster."""

    def __init__(self, urls: str, credentials: Credentials, *, timeout_s: float) -> None:
        """Raises ValueError for an invalid address."""
        known = Nodes(urls, now=float, chance=float)
        self._all = self._client([node.url for node in known.all], credentials, timeout_s)
        self._each = [self._client([node.url], credentials, NODE_S) for node in known.all]
        self._before: Overview | None = None

    @staticmethod
    def _client(urls: Sequence[str], credentials: Credentials, timeout_s: float) -> AsyncClient:
        return AsyncClient(urls, token=credentials.token, ca_file=credentials.ca_file, timeout_s=timeout_s)

    async def look(self) -> Overview:
        """Takes a sample. Raises ProblemError if no node responds."""
        cluster, topics, *views = await asyncio.gather(
            self._all.cluster(), self._all.topics(), *(_view(client) for client in self._each)
        )
        at_s = asyncio.get_running_loop().time()
        views_by_node = {view.node: view for view in views if view is not None}
        rows = topic_rows(topics, at_s, self._before)
        names = [row.topic.name for row in rows[:TOPICS_MAX]]
        found = await asyncio.gather(*(self._consumers(topic) for topic in names))
        consumers = sorted(
            (each for some in found for each in some), key=lambda each: (-each.lag_count, -(each.oldest_ms or 0))
        )
        best = views_by_node.get(cluster.leader or "", cluster)
        self._before = Overview(at_s, best, node_rows(best, views_by_node), rows, consumers)
        return self._before

    async def close(self) -> None:
        for client in (self._all, *self._each):
            await client.close()

    async def _consumers(self, topic: str) -> list[Consumer]:
        try:
            return await self._all.consumers(topic)
        except ProblemError as error:
            if error.code.is_retryable:
                raise
            return []  # The topic is gone.


async def _view(client: AsyncClient) -> Cluster | None:
    try:
        return await client.cluster()
    except ProblemError:
        return None


def node_rows(best: Cluster, views_by_node: Mapping[str, Cluster]) -> list[NodeRow]:
    """Returns all members, combining the view in `best` with what each reports about itself."""
    rows = []
    for member in best.nodes:
        own = views_by_node.get(member.id)
        is_here = own is not None or member.connected
        state = (own.state if own else member.state) or "follower"
        rows.append(
            NodeRow(
                member.id,
                state if is_here else "unreachable",
                None if own is None else own.term,
                member.lag_ms if is_here else None,
                None if own is None else own.disk,
            )
        )
    return rows


def topic_rows(topics: Sequence[Topic], at_s: float, before: Overview | None) -> list[TopicRow]:
    """Returns the topics with their rates, sorted by rate and then by size."""
    counts = {} if before is None else {row.topic.name: row.topic.stored_count for row in before.topics}
    rows = []
    for topic in topics:
        rate = None
        if before is not None and at_s > before.at_s:
            rate = max(topic.stored_count - counts.get(topic.name, 0), 0) / (at_s - before.at_s)
        rows.append(TopicRow(topic, rate))
    return sorted(rows, key=lambda row: (-(row.rate or 0), -row.topic.stored_count, row.topic.name))
