"""Notices when retention drops messages that somebody still needed.

The replicated state has the total of lost messages for each consumer, and for each work queue or dead-letter topic
without consumers. A loss is new if a total has grown between two readings. The first reading comes after the node has
caught up, so the replay of a log shows none. A purge does not count as a loss here, because somebody has asked for it.
"""

from collections.abc import Iterator
from copy import copy

from falconq_cluster.server.broker.api.activity import HISTORY_MS
from falconq_cluster.server.machine.state.levels import Cursor
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState

GRAIN_MS = 60_000
PURGE_MS = 10_000
"""Losses are ignored for this long after a purge.

The purged messages that were in flight count as lost only a little later, when the leader ends their leases.
"""

Recent = tuple[tuple[int, int], ...]
"""(monotonic time, count) of recent events, to the minute."""


def with_recent(recent: Recent, now_ms: int, count: int) -> Recent:
    if recent and now_ms - recent[-1][0] < GRAIN_MS:
        return *recent[:-1], (recent[-1][0], recent[-1][1] + count)
    return *recent, (now_ms, count)


class Losses:
    """Tracks how many needed messages retention has recently dropped from one topic. All times are monotonic."""

    __slots__ = ("_change_count", "_number", "_purged_ms", "_recent", "_totals")

    def __init__(self) -> None:
        self._number, self._change_count = 0, -1
        self._totals: dict[int, int] | None = None
        """The highest count of lost messages seen so far, by consumer or topic number. Counts of 0 are left out."""
        self._recent: Recent = ()
        self._purged_ms: int | None = None

    def recent_count(self, now_ms: int) -> int:
        """Returns how many messages were lost within `HISTORY_MS`, once for each consumer that needed them."""
        if not self._recent:
            return 0
        self._recent = tuple(each for each in self._recent if now_ms - each[0] <= HISTORY_MS)
        return sum(count for _, count in self._recent)

    def is_outdated(self, topic: TopicState) -> bool:
        is_same = self._change_count == topic.change_count and self._number == topic.number
        return not is_same or self._purged_ms is not None

    def update(self, topic: TopicState, now_ms: int, purged: set[str], *, has_caught_up: bool) -> Iterator[int]:
        """Records the topic's new losses, in steps that each yield their amount of work.

        `purged` names the recently purged topics, whose losses are ignored, and this topic is removed from it. Losses
        are also ignored unless `has_caught_up`, which means that the node was up to date at an earlier reading.
        """
        is_other, before = self._number != topic.number, self._totals or {}
        has_moved_here = is_other and topic.first_number > 0
        self._number, self._change_count = topic.number, topic.change_count
        totals = {topic.number: topic.lost_count} if topic.lost_count else {}
        if topic.consumers and any(level.trimmed_count for each in topic.partitions for level in each.levels):
            for consumer in list(topic.consumers.values()):
                if total := max(_lost_count(topic, consumer), before.get(consumer.number, 0)):
                    totals[consumer.number] = total
                yield len(topic.partitions) * len(topic.config.levels)
        self._totals = totals or None
        if topic.name in purged:
            purged.remove(topic.name)
            self._purged_ms = now_ms
        elif self._purged_ms is not None:
            if now_ms - self._purged_ms >= PURGE_MS:
                self._purged_ms = None
        elif totals and has_caught_up and not has_moved_here:
            count = sum(max(total - before.get(number, 0), 0) for number, total in totals.items())
            self._recent = with_recent(self._recent, now_ms, count) if count else self._recent


def _lost_count(topic: TopicState, consumer: ConsumerState) -> int:
    """Returns how many messages retention has dropped before the consumer got them.

    A cursor counts a loss only when it moves past the gap, and it never moves without workers. So this adds the dropped
    messages that still lie ahead of each cursor.
    """
    count = 0
    for partition in topic.partitions:
        cursors = consumer.cursors.get(partition.number, ())
        for number, level in enumerate(partition.levels):
            if level.trimmed_count:
                cursor = cursors[number] if number < len(cursors) else Cursor()
                count += cursor.lost_count
                if (missed_count := level.trimmed_count - cursor.delivered_count - cursor.taken_count) > 0:
                    count += copy(cursor).lose(level, missed_count)
    return count
