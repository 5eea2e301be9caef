"""Finds the largest topics while a sample reads one topic after the other."""

from heapq import heappush, heappushpop

from falconq_cluster.server.broker.api.activity import TopicActivity
from falconq_cluster.server.broker.room.holders import HOLDERS_MAX, Holder


class LargestTopics:
    """Keeps the `HOLDERS_MAX` largest of the topics that it is given."""

    def __init__(self) -> None:
        self._heap: list[Holder] = []

    def add(self, topic: TopicActivity) -> None:
        if len(self._heap) < HOLDERS_MAX:
            heappush(self._heap, _holder(topic))
        elif topic.stored_bytes > self._heap[0].size_bytes:
            heappushpop(self._heap, _holder(topic))

    def holders(self) -> list[Holder]:
        """Returns those that store anything, the largest first."""
        return sorted((each for each in self._heap if each.size_bytes), reverse=True)


def _holder(topic: TopicActivity) -> Holder:
    unread_count = 0 if topic.holds_dead_letters else topic.stored
    unfinished = ((each.backlog + each.in_flight, each.name[1]) for each in topic.consumers)
    count, consumer = max(unfinished, default=(unread_count, ""))
    return Holder(topic.stored_bytes, topic.name[0], consumer if count else "", count)
