"""Views of SQS queues. A result is valid only until the next `apply`."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator

import msgspec

from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER
from falconq_cluster.server.machine.format.sqs_messages import message_id
from falconq_cluster.server.machine.format.topic_rows import QueueRow
from falconq_cluster.server.machine.operations.sqs.moves import visible_count
from falconq_cluster.server.machine.state.sqs_queues import is_fifo
from falconq_cluster.server.machine.state.state import State
from falconq_cluster.server.machine.transaction import index_of


class QueueView(msgspec.Struct, frozen=True, gc=False):
    """A queue's settings, and what clients need to know of its topic."""

    row: QueueRow
    number: int
    """The number that identifies the queue's topic in SQS receipt handles."""
    levels: tuple[str, ...]
    is_fifo: bool
    has_delayed: bool
    retention_ms: int
    """The topic's retention, or 0 if it has no limit of time."""
    created_index: int = 0
    """The log index at which the topic was created, or a lower one."""

    def message_id(self, native_id: str) -> str:
        return message_id(self.row.id_seed, native_id)

    def existed_at(self, log_index: int) -> bool:
        """Whether this is the topic that had its name at that index, and not a later one."""
        return self.created_index <= log_index


class QueueCounts(msgspec.Struct, frozen=True, gc=False):
    visible: int
    hidden: int
    delayed: int


class QueueViews:
    """Reads the queues of a state."""

    __slots__ = ("_state",)

    def __init__(self, state: State) -> None:
        self._state = state

    def queue(self, topic: str) -> QueueView | None:
        found = self._state.topics.get(topic)
        if found is None or found.sqs is None:
            return None
        levels, retention_ms, has_delayed = found.config.levels, found.config.retention.ms, found.delayed_count > 0
        created_index = index_of(found.number) - self._state.imports.id_shift
        return QueueView(
            found.sqs, found.receipt_number, levels, is_fifo(topic), has_delayed, retention_ms, created_index
        )

    def names(self, after: str, *, least: str = "") -> Iterator[str]:
        """Yields the names of the queues in order, from the first that is after `after` and not before `least`."""
        return _from(self._state.sqs_queues.names.sorted_names, after, least)

    def sources(self, topic: str, after: str) -> Iterator[str]:
        """Yields the names of the queues whose dead-letter queue has this topic, in order."""
        sources = self._state.sqs_queues.sources.get(topic)
        return _from([] if sources is None else sources.sorted_names, after, "")

    def counts(self, topic: str, elapsed_ms: int) -> QueueCounts:
        """Counts the messages of an existing queue at this time, which may be after the last entry."""
        found = self._state.topics[topic]
        hidden = found.consumers[SQS_CONSUMER].in_flight.leased_count_at(elapsed_ms)
        return QueueCounts(visible_count(found, elapsed_ms), hidden, found.delayed_count)


def _from(names: list[str], after: str, least: str) -> Iterator[str]:
    return map(names.__getitem__, range(max(bisect_right(names, after), bisect_left(names, least)), len(names)))
