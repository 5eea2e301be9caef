"""A priority queue whose entries can be moved and removed."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from heapq import heappop, heappush
from typing import Generic, TypeVar

ThingT = TypeVar("ThingT", bound=Hashable)

Place = tuple[int, int]
"""The sort key: a time, and a number that decides ties."""


class Line(Generic[ThingT]):
    """Priority queue with updates: a heap that knows the slot of each thing."""

    __slots__ = ("_heap", "_slots")

    def __init__(self) -> None:
        self._heap: list[tuple[Place, ThingT]] = []
        self._slots: dict[ThingT, int] = {}
        """thing -> its index in the heap."""

    def __len__(self) -> int:
        return len(self._heap)

    def first(self) -> tuple[Place, ThingT] | None:
        """The thing with the lowest sort key; None if there is none."""
        return self._heap[0] if self._heap else None

    def in_order(self) -> Iterator[tuple[Place, ThingT]]:
        """Yields the things from the first on, at a cost that depends only on how many are taken. Change nothing."""
        heap, reached = self._heap, [(self._heap[0][0], 0)] if self._heap else []
        while reached:
            slot = heappop(reached)[1]
            yield heap[slot]
            for child in range(2 * slot + 1, min(2 * slot + 3, len(heap))):
                heappush(reached, (heap[child][0], child))

    def put(self, thing: ThingT, place: Place) -> None:
        """Add the thing, or change its sort key."""
        slot = self._slots.get(thing)
        if slot is None:
            slot = len(self._heap)
            self._heap.append((place, thing))
        self._settle(slot, (place, thing))

    def drop(self, thing: ThingT) -> None:
        """Remove the thing, if it is there."""
        slot = self._slots.pop(thing, None)
        if slot is None:
            return
        last = self._heap.pop()
        if slot < len(self._heap):
            self._settle(slot, last)

    def _settle(self, slot: int, entry: tuple[Place, ThingT]) -> None:
        """Sift the entry up or down from this slot."""
        heap, slots = self._heap, self._slots
        while slot and entry[0] < heap[parent := (slot - 1) >> 1][0]:
            heap[slot] = heap[parent]
            slots[heap[slot][1]] = slot
            slot = parent
        while (child := 2 * slot + 1) < len(heap):
            if child + 1 < len(heap) and heap[child + 1][0] < heap[child][0]:
                child += 1
            if entry[0] <= heap[child][0]:
                break
            heap[slot] = heap[child]
            slots[heap[slot][1]] = slot
            slot = child
        heap[slot] = entry
        slots[entry[1]] = slot
