"""Views of what topics hold in the tables that all share: remembered keys and messages in flight.

Rules:
- A missing topic or consumer holds nothing.
"""

from collections.abc import Iterator, Sequence

from falconq_cluster.server.machine.commands.capacity import Capacity
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.format.topic_rows import DedupeRow
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.machine.state.dedupe_table import Generation
from falconq_cluster.server.storage.store import Reader


class QuotaUsage:
    """Reads a machine at an elapsed time, which may be after its last entry."""

    def __init__(self, machine: Machine, reader: Reader, elapsed_ms: int) -> None:
        self._machine = machine
        self._topics = machine.state.topics
        self._reader = reader
        self.elapsed_ms = max(elapsed_ms, machine.elapsed_ms)

    def matching(self, patterns: Sequence[str]) -> Iterator[str]:
        """Names of the topics that fit one of the patterns."""
        return self._topics.matching(patterns)

    def generations(self, name: str) -> list[Generation]:
        """Returns the topic's unexpired generations, which are groups of idempotency keys that are erased together.

        Expired ones must be filtered out here, because in an idle cluster no command drops them.
        """
        topic = self._topics.get(name)
        known = () if topic is None else self._machine.state.dedupe.generations(topic.number)
        return [each for each in known if each.until_ms > self.elapsed_ms]

    def remembers(self, name: str, key: str, *, is_producer: bool) -> bool:
        """Whether the topic remembers this idempotency key or producer."""
        topic = self._topics.get(name)
        if topic is None:
            return False
        for generation in (*self.generations(name), *self._machine.state.lasting_keys.generations(topic.number)):
            stored = keys.dedupe_key(topic.number, generation.number, key, is_producer=is_producer)
            value = self._reader.get(stored)
            if value is not None and decode_row(value, DedupeRow).until_ms > self.elapsed_ms:
                return True
        return False

    def in_flight_count(self, name: str) -> int:
        """Messages in flight of all the topic's consumers."""
        topic = self._topics.get(name)
        return 0 if topic is None else topic.held_count.value

    def leased_count(self, name: str, consumer: str) -> int:
        """The consumer's messages whose leases have not ended."""
        topic = self._topics.get(name)
        state = None if topic is None else topic.consumers.get(consumer)
        return 0 if state is None else state.in_flight.leased_count_at(self.elapsed_ms)

    def ready_count(self, name: str, consumer: str, level_min: int) -> int:
        """The consumer's messages in flight that may be delivered now, of this level and more urgent ones."""
        topic = self._topics.get(name)
        state = None if topic is None else topic.consumers.get(consumer)
        return 0 if state is None else state.in_flight.ready_count_at(self.elapsed_ms, level_min)

    def held_per_consumer_max(self, capacity: Capacity) -> int:
        return capacity.held_per_consumer_max or self._machine.limits.held_per_consumer_max
