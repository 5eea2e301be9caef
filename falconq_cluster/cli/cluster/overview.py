"""Collects the nodes, topics and consumers that `falconq top` shows.

Each node and each shard is queried separately, so a silent one is shown as such and does not hide the others.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from falconq_cluster.cli.cluster.activity import ConsumerActivity, TopicActivity, consumer_page, topic_page
from falconq_cluster.client import AsyncClient, ProblemError
from falconq_cluster.client.answers import Cluster, Disk
from falconq_cluster.client.connections.credentials import Credentials
from falconq_cluster.client.connections.nodes import Nodes

NODE_S = 1.0
"""Each refresh of `falconq top` waits this long for each node."""
ERRORS_MAX = 20
"""The last error is fetched for at most this many consumers that have failures."""

NOT_READY = "not ready"


@dataclass(frozen=True, slots=True)
class NodeRow:
    """A member of the cluster."""

    name: str
    state: str
    term: int | None
    lag_ms: int | None
    disk: Disk | None


@dataclass(frozen=True, slots=True)
class Overview:
    """One sample of the cluster."""

    cluster: Cluster
    nodes: Sequence[NodeRow]
    topics: Sequence[TopicActivity]
    """Those that need attention come first, and then the fastest."""
    consumers: Sequence[ConsumerActivity]
    """Those that need attention come first, and then those with the largest backlog."""
    errors: Mapping[tuple[str, str], str]
    """The last error of consumers that fail now, by topic and consumer."""
    silent_shards: Sequence[str] = ()


class ClusterSampler:
    """Takes repeated samples of a cluster."""

    def __init__(self, urls: str, credentials: Credentials, *, timeout_s: float) -> None:
        """Raises ValueError for an invalid address."""
        known = Nodes(urls, now=float, chance=float)
        self._all = self._client([node.url for node in known.all], credentials, timeout_s)
        self._each = [self._client([node.url], credentials, NODE_S) for node in known.all]

    @staticmethod
    def _client(urls: Sequence[str], credentials: Credentials, timeout_s: float) -> AsyncClient:
        return AsyncClient(urls, token=credentials.token, ca_file=credentials.ca_file, timeout_s=timeout_s)

    async def look(self) -> Overview:
        """Takes a sample. Raises ProblemError if no node responds."""
        (cluster, shards), views = await asyncio.gather(
            asyncio.gather(self._all.cluster(), self._all.shards()), asyncio.gather(*map(_view, self._each))
        )
        names = [shard.name for shard in shards.shards if shard.status is not None]
        topic_pages, consumer_pages = await asyncio.gather(
            asyncio.gather(*(self._all.ask(topic_page(shard=name, sort="publishRate")) for name in names)),
            asyncio.gather(*(self._all.ask(consumer_page(shard=name)) for name in names)),
        )
        topics = sorted(
            (row for page in topic_pages for row in page.topics),
            key=lambda row: (not row.attention, -row.totals.publish_rate, -row.totals.stored, row.topic),
        )
        consumers = sorted(
            (row for page in consumer_pages for row in page.consumers),
            key=lambda row: (not row.needs_attention, row.status != "failing", -row.backlog),
        )
        failed = [(row.topic, row.consumer) for row in consumers if row.failure_rate or row.status == "failing"]
        errors = await asyncio.gather(*(self._last_error(*name) for name in failed[:ERRORS_MAX]))
        views_by_node = {view.node: view for view in views if view and view.cluster_id in (None, cluster.cluster_id)}
        best = views_by_node.get(cluster.leader or "", cluster)
        silent = [shard.name for shard in shards.shards if shard.status is None]
        nodes = node_rows(best, views_by_node)
        return Overview(best, nodes, topics, consumers, dict(zip(failed, errors, strict=False)), silent)

    async def close(self) -> None:
        for client in (self._all, *self._each):
            await client.close()

    async def _last_error(self, topic: str, consumer: str) -> str:
        try:
            errors = (await self._all.consumer(topic, consumer, fresh=False)).last_errors
        except ProblemError as error:
            if error.code.is_retryable:
                raise
            return ""  # The consumer is gone.
        return errors[0].error if errors else ""


async def _view(client: AsyncClient) -> Cluster | None:
    try:
        return await client.cluster()
    except ProblemError:
        return None


def node_rows(best: Cluster, views_by_node: Mapping[str, Cluster]) -> list[NodeRow]:
    """Returns a row for each member that `best` lists, preferring what the member reports about itself."""
    rows = []
    for member in best.nodes:
        own = views_by_node.get(member.id)
        is_here = own is not None or member.connected
        state = (own.state if own else member.state) or "follower"
        if member.report is not None and member.report.reasons:
            state = NOT_READY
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
