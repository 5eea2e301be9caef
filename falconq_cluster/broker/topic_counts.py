"""Messages that a node counts by topic and by priority.

Rules:
- Users choose the names, and each is a time series in Prometheus: a bounded number is counted apart, the rest together,
  so that sums stay true.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import dataclass, field

from falconq_cluster.machine.settings import TopicConfig

PRIORITIES_MAX = 100
"""Names of priorities that are counted apart."""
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
    """The priority's name; the topic of None is deleted already."""
    return OTHER_PRIORITIES if config is None else config.levels[level]


@dataclass(slots=True)
class TopicCount:
    """Messages of one topic since this node started."""

    published: dict[str, int] = field(default_factory=dict)
    delivered: dict[str, int] = field(default_factory=dict)
    """Both by priority, and for clients of this node."""
    redelivered: int = 0
    """Those among the delivered ones that had been delivered before."""
    acked: int = 0
    dead_lettered: int = 0
    """On the leader."""


class TopicCounts:
    """The counts of all topics."""

    def __init__(self) -> None:
        self.topics_max = TOPICS_MAX
        self.named: dict[str, TopicCount] = {}
        self.other = TopicCount()
        self.consumers_max = TOPICS_MAX
        self.redelivered: dict[tuple[str, str], dict[str, int]] = {}
        """(topic, consumer) -> priority -> messages that this node delivered again."""
        self.other_redelivered: dict[str, int] = {}

    def redelivered_to(self, consumer: tuple[str, str]) -> dict[str, int]:
        """The consumer's own counts, or those of all others when there are too many."""
        if consumer not in self.redelivered and len(self.redelivered) >= self.consumers_max:
            return self.other_redelivered
        return self.redelivered.setdefault(consumer, {})

    def of(self, topic: str) -> TopicCount:
        """The topic's own count, or that of all others when there are too many."""
        count = self.named.get(topic)
        if count is not None:
            return count
        if len(self.named) >= self.topics_max:
            return self.other
        count = self.named[topic] = TopicCount()
        return count

    def keep(self, topics: Container[str]) -> None:
        """Forgets the counts of topics that are gone: others take their places."""
        for topic in [topic for topic in self.named if topic not in topics]:
            del self.named[topic]
