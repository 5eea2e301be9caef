"""Counts a node's messages by topic and by priority, for metrics.

Users choose the names, and each name becomes a time series in Prometheus. So only a bounded number of names is counted
separately. The rest are counted together, which keeps the sums right.
"""

from collections.abc import Container
from dataclasses import dataclass, field

from falconq_cluster.server.machine.stored_settings import TopicConfig

PRIORITIES_MAX = 100
"""The number of priority names that are counted separately."""
OTHER_PRIORITIES = "other"
OTHER_TOPICS = "(other)"
"""No topic can have this name."""
TOPICS_MAX = 500


def add_to(counts: dict[str, int], priority: str, count: int) -> None:
    """Adds messages to the count of their priority, or to `OTHER_PRIORITIES` when there are too many names."""
    if priority not in counts and len(counts) >= PRIORITIES_MAX:
        priority = OTHER_PRIORITIES
    counts[priority] = counts.get(priority, 0) + count


def name_of(config: TopicConfig | None, level: int) -> str:
    """Returns the name of a priority level. `config` is None if the topic has been deleted."""
    return OTHER_PRIORITIES if config is None else config.levels[level]


@dataclass(slots=True)
class TopicCount:
    """Messages of one topic since this node started."""

    published: dict[str, int] = field(default_factory=dict)
    delivered: dict[str, int] = field(default_factory=dict)
    """`published` and `delivered` count by priority, for this node's clients."""
    redelivered: int = 0
    """The delivered messages that had been delivered before."""
    acked: int = 0
    dead_lettered: int = 0
    """Only the leader counts dead letters."""


class TopicCounts:
    """The counts of all topics."""

    def __init__(self) -> None:
        self.topics_max = TOPICS_MAX
        self.named: dict[str, TopicCount] = {}
        self.other = TopicCount()
        self.consumers_max = TOPICS_MAX
        self.redelivered: dict[tuple[str, str], dict[str, int]] = {}
        """For each (topic, consumer), the messages that this node redelivered, by priority."""
        self.other_redelivered: dict[str, int] = {}

    def redelivered_to(self, consumer: tuple[str, str]) -> dict[str, int]:
        """Returns the consumer's own counts, or the shared ones if too many consumers are counted."""
        if consumer not in self.redelivered and len(self.redelivered) >= self.consumers_max:
            return self.other_redelivered
        return self.redelivered.setdefault(consumer, {})

    def of(self, topic: str) -> TopicCount:
        """Returns the topic's own count, or the shared one if too many topics are counted."""
        count = self.named.get(topic)
        if count is not None:
            return count
        if len(self.named) >= self.topics_max:
            return self.other
        count = self.named[topic] = TopicCount()
        return count

    def keep(self, topics: Container[str]) -> None:
        """Forgets the counts of deleted topics, which makes room for other topics."""
        for topic in [topic for topic in self.named if topic not in topics]:
            del self.named[topic]
