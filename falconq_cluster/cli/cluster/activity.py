"""Reads the rates of topics and the status of consumers, which the dashboard shows too."""

from collections.abc import Collection, Sequence

from falconq_cluster.client import Client
from falconq_cluster.client.answers import Response
from falconq_cluster.client.calls.building import path, reads
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.common.units import format_duration

ROWS_MAX = 100
"""The most rows that a node returns at a time."""


class RoomWait(Response, frozen=True):
    """The limit that refuses a consumer's forwards, and the topic at that limit (None if the token can't see it)."""

    limit: str
    topic: str | None = None
    detail: str | None = None
    """The last refusal, which names the limit's value, the usage and the remedy."""


class ConsumerActivity(Response, frozen=True):
    """A consumer's status. Rates are messages per second, over the last 30 seconds."""

    topic: str
    consumer: str
    status: str
    needs_attention: bool
    backlog: int
    in_flight: int
    oldest_age_ms: int | None
    failure_rate: float | None = None
    attention: tuple[str, ...] = ()
    """Why it needs attention."""
    waiting_for_room: RoomWait | None = None

    @property
    def status_text(self) -> str:
        """The status in words. The reasons for attention follow it, unless they include `failing` or `behind`."""
        if self.status == "waiting_for_room" and (wait := self.waiting_for_room) is not None:
            return f"waiting for room ({wait.limit}{f' at {wait.topic}' if wait.topic else ''})"
        is_told = not self.attention or "failing" in self.attention or "behind" in self.attention
        return (self.status if is_told else f"{self.status} ({', '.join(self.attention)})").replace("_", " ")


class Durations(Response, frozen=True):
    """The percentiles of the last five minutes, which are None without a sample."""

    median_ms: int | None
    p95_ms: int | None

    @property
    def text(self) -> str:
        if self.median_ms is None or self.p95_ms is None:
            return "no job was measured in the last 5 minutes"
        median, p95 = format_duration(self.median_ms), format_duration(self.p95_ms)
        return f"median {median}, 95th percentile {p95}, over the last 5 minutes"


class Timings(Response, frozen=True):
    """How long a consumer's jobs wait for their first try, and how long they run."""

    wait: Durations
    run: Durations


class ActivityReport(Response, frozen=True):
    timings: Timings | None = None


class TopicTotals(Response, frozen=True):
    publish_rate: float
    stored: int
    stored_bytes: int
    dead_letters: int


class TopicActivity(Response, frozen=True):
    topic: str
    totals: TopicTotals
    fill: float | None = None
    attention: tuple[str, ...] = ()
    """Why it needs attention, the worst reason first."""


class ConsumerPage(Response, frozen=True):
    consumers: list[ConsumerActivity]
    total: int


class TopicPage(Response, frozen=True):
    topics: list[TopicActivity]


def consumer_page(**query: object) -> Call[ConsumerPage]:
    """Lists the consumers of one shard, by default the worst first."""
    return Call("GET", path("v1", "cluster", "consumers", max=ROWS_MAX, **query), reads(ConsumerPage))


def topic_page(**query: object) -> Call[TopicPage]:
    """Lists the topics of one shard, by default the worst first."""
    return Call("GET", path("v1", "cluster", "topics", max=ROWS_MAX, **query), reads(TopicPage))


def activity_of(client: Client, topic: str, consumer: str | None = None) -> Sequence[ConsumerActivity]:
    """Returns the status of the topic's consumers, or of one. A consumer has none in its first second."""
    return _activity_in(client, client.home(topic).shard, topic, consumer)


def activity_of_topics(client: Client, topics: Collection[str]) -> Sequence[ConsumerActivity]:
    """Returns the status of at least these topics' consumers. For several topics, it lists their shards as a whole."""
    if len(topics) == 1:
        return activity_of(client, *topics)
    found: list[ConsumerActivity] = []
    listed_shards, missing = set(), set(topics)
    while missing:
        if (shard := client.home(missing.pop()).shard) not in listed_shards:
            listed_shards.add(shard)
            found += _activity_in(client, shard)
            missing -= {row.topic for row in found}
    return found


def _activity_in(
    client: Client, shard: str, topic: str | None = None, consumer: str | None = None
) -> list[ConsumerActivity]:
    found: list[ConsumerActivity] = []
    while True:
        query = {"shard": shard, "topic": topic, "consumer": consumer, "sort": "name", "offset": len(found)}
        page = client.ask(consumer_page(**query))
        found += page.consumers
        if not page.consumers or len(found) >= page.total:
            return found


def timings_of(client: Client, topic: str, consumer: str) -> Timings | None:
    """Returns how long the jobs wait and run, for a consumer that `activity_of` has found."""
    target = path("v1", "cluster", "activity", shard=client.home(topic).shard, topic=topic, consumer=consumer)
    return client.ask(Call("GET", target, reads(ActivityReport))).timings


def rate_text(rate: float | None) -> str:
    """Returns a rate with one decimal below 10, and none from there on. A rate above zero is never shown as 0."""
    if rate is None:
        return ""
    if 0 < rate < 0.1:  # noqa: PLR2004
        return "<0.1"
    return f"{rate:.1f}" if 0 < rate < 10 else f"{rate:,.0f}"  # noqa: PLR2004
