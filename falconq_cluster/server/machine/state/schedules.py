"""An index of a shard's schedules by owner, which is the token that set them, and by topic.

With it, each owner gets a fair share of the number of schedules and of their runs. The leader can also skip in one step
all schedules of an owner that is over its rate, or of a topic that is being moved or deleted.

Only the counts may decide what a log entry writes, because the order of ties in the heaps differs between nodes.
"""

from dataclasses import dataclass, field

from falconq_cluster.server.machine.commands.schedules import ScheduleOwner
from falconq_cluster.server.machine.format.topic_rows import ScheduleRow
from falconq_cluster.server.machine.state.indexed_heap import IndexedHeap


@dataclass(slots=True)
class ScheduleGroup:
    """The schedules of one owner, either in all topics or in one topic."""

    count: int = 0
    next_runs: IndexedHeap[str] = field(default_factory=IndexedHeap, compare=False)
    """A heap by the log time of the next run.

    It holds the names of topics if the group covers all topics, and the names of schedules if it covers one.
    """


@dataclass(slots=True)
class ScheduleIndex:
    """Groups the schedules by owner and by topic. A group without schedules is removed."""

    count: int = 0
    of_owners: dict[ScheduleOwner | None, ScheduleGroup] = field(default_factory=dict)
    of_topics: dict[str, dict[ScheduleOwner | None, ScheduleGroup]] = field(default_factory=dict)
    next_owners: IndexedHeap[ScheduleOwner | None] = field(default_factory=IndexedHeap, compare=False)
    """The owners that have a next run, ordered by the log time of that run."""

    def count_of(self, owner: ScheduleOwner | None) -> int:
        return self.of_owners[owner].count if owner in self.of_owners else 0

    def replace(self, topic: str, name: str, old: ScheduleRow | None, new: ScheduleRow | None) -> None:
        """Updates the index for a schedule that was added, changed or removed."""
        is_kept = old is not None and new is not None and old.owner == new.owner
        if old is not None and not is_kept:
            self.of_topics[topic][old.owner].next_runs.drop(name)
            self._update(topic, old.owner, -1)
        if new is None:
            return
        groups = self.of_topics.setdefault(topic, {})
        group = groups.get(new.owner) or groups.setdefault(new.owner, ScheduleGroup())
        if new.next_ms and not new.is_paused:
            group.next_runs.put(name, (new.next_ms, 0))
        else:
            group.next_runs.drop(name)
        self._update(topic, new.owner, 0 if is_kept else 1)

    def remove_topic(self, topic: str) -> None:
        for owner, group in list(self.of_topics.get(topic, {}).items()):
            self._update(topic, owner, -group.count)

    def _update(self, topic: str, owner: ScheduleOwner | None, added_count: int) -> None:
        """Counts added or removed schedules, and sorts the topic and the owner by their next runs."""
        groups = self.of_topics[topic]
        group, owned = groups[owner], self.of_owners.get(owner) or self.of_owners.setdefault(owner, ScheduleGroup())
        self.count += added_count
        owned.count += added_count
        group.count += added_count
        if group.count and (first := group.next_runs.first()) is not None:
            owned.next_runs.put(topic, first[0])
        else:
            owned.next_runs.drop(topic)
        if (first := owned.next_runs.first()) is not None:
            self.next_owners.put(owner, first[0])
        else:
            self.next_owners.drop(owner)
        if not group.count:
            del groups[owner]
        if not groups:
            del self.of_topics[topic]
        if not owned.count:
            del self.of_owners[owner]
