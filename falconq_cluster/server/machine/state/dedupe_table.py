"""Tracks the rows by which each topic remembers idempotency keys and producers. The rows are only in the store.

A *generation* is a group of such rows that are erased together. A row's *weight* is what it counts toward the limits.

Rules:
- Rows are found by topic number, so a new topic with an old name inherits none.
- A generation is dropped as a whole, once all its rows have expired.
- Memory and start-up depend on the number of topics, not on that of keys.
- A topic has at most `GENERATIONS_MAX` generations, because a lookup reads a row of each (P12).
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from falconq_cluster.server.machine.format.topic_rows import DedupeRow, StoredGenerations
from falconq_cluster.server.machine.state.indexed_heap import IndexedHeap

NEVER_MS = 2**64
"""A time that the cluster's elapsed time never reaches."""
GENERATIONS_MAX = 8
"""A topic has at most this many generations, which are groups of dedupe rows that are erased together.

Two are enough while its dedupe window stays the same. It needs more only while older rows are kept for longer than new
ones.
"""

_WEIGHT_BYTES = 256
"""A row weighs one more for each this many bytes, so that the limits also bound the disk space."""


def weight_of(name: str, row: DedupeRow) -> int:
    """Returns how much the row of this idempotency key or producer counts toward the limits on dedupe rows."""
    return 1 + (len(name) + len(row.places)) // _WEIGHT_BYTES


@dataclass(slots=True)
class Generation:
    """A group of one topic's remembered idempotency keys and producers, whose rows are erased together."""

    number: int
    until_ms: int
    """The elapsed time from which all its rows have expired."""
    weight: int = 0
    """What its rows count toward the limits, which is the sum of their `weight_of`."""


@dataclass(slots=True)
class _Topic:
    generations: list[Generation] = field(default_factory=list)
    """The topic's generations, oldest first. The list is never empty."""
    weight: int = 0
    """Total weight of their rows."""

    def first(self) -> Generation:
        """Returns the generation that expires first."""
        return min(self.generations, key=lambda generation: (generation.until_ms, generation.number))


class DedupeTable:
    """The generations of each topic, by topic number. A generation is a group of dedupe rows that expire together."""

    def __init__(self) -> None:
        self._topics: dict[int, _Topic] = {}
        """Topics without rows are absent."""
        self._by_expiry: IndexedHeap[int] = IndexedHeap()
        """The topic numbers, ordered by the time at which each topic's earliest generation expires."""
        self._weight = 0
        self.next_ms = NEVER_MS
        """The elapsed time at which the earliest generation expires, or `NEVER_MS` if there is none."""

    def __len__(self) -> int:
        """Total weight of all rows."""
        return self._weight

    def count(self, topic: int) -> int:
        """Total weight of one topic's rows."""
        known = self._topics.get(topic)
        return 0 if known is None else known.weight

    def generations(self, topic: int) -> Sequence[Generation]:
        """Returns the topic's generations, oldest first. There are none if the topic remembers no key or producer."""
        known = self._topics.get(topic)
        return () if known is None else known.generations

    def open(self, topic: int, generation: Generation) -> None:
        """Add a generation."""
        known = self._topics.setdefault(topic, _Topic())
        known.generations.append(generation)
        known.weight += generation.weight
        self._weight += generation.weight
        self._update_expiry(topic, known)

    def extend(self, topic: int, generation: Generation, until_ms: int) -> None:
        """Keep the generation for longer."""
        generation.until_ms = until_ms
        self._update_expiry(topic, self._topics[topic])

    def weigh(self, topic: int, generation: Generation, weight: int) -> None:
        """Change the total weight of the topic's generation by this much."""
        generation.weight += weight
        self._topics[topic].weight += weight
        self._weight += weight

    def drop(self, topic: int, generation: Generation) -> None:
        """Forget all rows of the generation."""
        known = self._topics[topic]
        known.generations.remove(generation)
        known.weight -= generation.weight
        self._weight -= generation.weight
        if known.generations:
            self._update_expiry(topic, known)
        else:
            self.forget(topic)

    def forget(self, topic: int) -> None:
        """Forget all rows of the topic, if it has any."""
        known = self._topics.pop(topic, None)
        if known is not None:
            self._weight -= known.weight
            self._by_expiry.drop(topic)
            self._see_next()

    def first(self) -> tuple[int, Generation] | None:
        """Returns the generation that expires first in any topic, as (topic number, generation), or None."""
        first = self._by_expiry.first()
        return None if first is None else (first[1], self._topics[first[1]].first())

    def first_of(self, topic: int) -> Generation | None:
        """Returns the topic's generation that expires first, or None if it has none."""
        known = self._topics.get(topic)
        return None if known is None else known.first()

    def stored(self, topic: int) -> StoredGenerations:
        """Returns the topic's generations as its row stores them."""
        return tuple((each.number, each.until_ms, each.weight) for each in self.generations(topic))

    def read(self, topic: int, stored: StoredGenerations) -> None:
        """Adds the generations of a stored row."""
        for number, until_ms, weight in stored:
            self.open(topic, Generation(number, until_ms, weight))

    def _update_expiry(self, topic: int, known: _Topic) -> None:
        first = known.first()
        self._by_expiry.put(topic, (first.until_ms, first.number))
        self._see_next()

    def _see_next(self) -> None:
        first = self._by_expiry.first()
        self.next_ms = NEVER_MS if first is None else first[0][0]
