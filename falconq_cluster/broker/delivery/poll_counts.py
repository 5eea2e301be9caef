"""The number of polls that wait at one node, in all, by topic and by token, within their limits."""

from __future__ import annotations

from falconq_cluster.broker.api.shares import Share
from falconq_cluster.broker.limits import BrokerLimits
from falconq_cluster.broker.quotas.rate_limits import refusal
from falconq_cluster.errors import FalconQError

LONG_POLLS = "longPolls"
"""Name of the quota, as in HTTP."""


class PollCounts:
    """Counts the polls that wait for messages."""

    def __init__(self, limits: BrokerLimits) -> None:
        self._limits = limits
        self._by_topic: dict[str, int] = {}
        self.total = 0

    def add(self, topic: str, share: Share | None) -> FalconQError | None:
        """Counts one more, or returns why it may not wait."""
        if self.total >= self._limits.polls_max:
            text = f"{self.total} requests already wait for messages on this node"
            return FalconQError("overloaded", f"{text}; ask another node, or omit waitMs")
        count, most = self._by_topic.get(topic, 0), self._limits.polls_per_topic_max
        if most and count >= most:
            return refusal(f"topic {topic!r}", LONG_POLLS, most, "ask another node, omit waitMs")
        if share is not None:
            if 0 < share.limits.polls_max <= share.polls_count:
                return refusal(share.limits.whose, LONG_POLLS, share.limits.polls_max, "ask another node, omit waitMs")
            share.polls_count += 1
        self._by_topic[topic] = count + 1
        self.total += 1
        return None

    def remove(self, topic: str, share: Share | None) -> None:
        self.total -= 1
        if share is not None:
            share.polls_count -= 1
        if count := self._by_topic.pop(topic) - 1:
            self._by_topic[topic] = count
