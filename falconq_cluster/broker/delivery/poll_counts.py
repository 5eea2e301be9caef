"""The number of polls that wait at one node, in all and by topic, within their limits.

Must not know: polls.
"""

from __future__ import annotations

from falconq_cluster.broker.limits import BrokerLimits
from falconq_cluster.broker.rates import refusal
from falconq_cluster.errors import FalconQError

LONG_POLLS = "longPolls"
"""Name of the quota, as in HTTP."""


class PollCounts:
    """Counts the polls that wait for messages."""

    def __init__(self, limits: BrokerLimits) -> None:
        self._limits = limits
        self._by_topic: dict[str, int] = {}
        self.total = 0

    def add(self, topic: str) -> FalconQError | None:
        """Counts one more, or returns why it may not wait."""
        if self.total >= self._limits.polls_max:
            text = f"{self.total} requests already wait for messages on this node"
            return FalconQError("overloaded", f"{text}; ask another node, or omit waitMs")
        count, most = self._by_topic.get(topic, 0), self._limits.polls_per_topic_max
        if most and count >= most:
            return refusal(f"topic {topic!r}", LONG_POLLS, most, "ask another node, omit waitMs")
        self._by_topic[topic] = count + 1
        self.total += 1
        return None

    def remove(self, topic: str) -> None:
        self.total -= 1
        if count := self._by_topic.pop(topic) - 1:
            self._by_topic[topic] = count
