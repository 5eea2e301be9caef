"""A priority queue whose entries can be moved and removed."""

from collections.abc import Hashable, Iterator
from heapq import heappop, heappush

SortKey = tuple[int, int]
"""A time, and a number that decides ties."""


class IndexedHeap[ItemT: Hashable]:
    """A binary heap that knows the slot of each item, so an update or a removal takes logarithmic time."""

    __slots__ = ("_heap", "_slots")

    def __init__(self) -> None:
        self._heap: list[tuple[SortKey, ItemT]] = []
        self._slots: dict[ItemT, int] = {}
        """The index of each item in the heap."""

    def __len__(self) -> int:
        return len(self._heap)

    def first(self) -> tuple[SortKey, ItemT] | None:
        """Returns the item with the lowest sort key, or None if the heap is empty."""
        return self._heap[0] if self._heap else None

    def in_order(self) -> Iterator[tuple[SortKey, ItemT]]:
        """Yields the items in order, at a cost that depends on how many are read. The heap must not change."""
        heap, reached = self._heap, [(self._heap[0][0], 0)] if self._heap else []
        while reached:
            slot = heappop(reached)[1]
            yield heap[slot]
            for child in range(2 * slot + 1, min(2 * slot + 3, len(heap))):
                heappush(reached, (heap[child][0], child))

    def put(self, item: ItemT, sort_key: SortKey) -> None:
        """Adds the item, or changes its sort key."""
        slot = self._slots.get(item)
        if slot is None:
            slot = len(self._heap)
            self._heap.append((sort_key, item))
        self._sift(slot, (sort_key, item))

    def drop(self, item: ItemT) -> None:
        """Removes the item, if it is there."""
        slot = self._slots.pop(item, None)
        if slot is None:
            return
        last = self._heap.pop()
        if slot < len(self._heap):
            self._sift(slot, last)

    def _sift(self, slot: int, entry: tuple[SortKey, ItemT]) -> None:
        """Sifts the entry up or down from this slot."""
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
