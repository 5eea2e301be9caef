"""Delivered messages as slices of their record batches: an answer is joined from stored bytes.

Rules:
- No object is created for a single message until a reader asks for one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar, overload

import msgspec

from falconq_cluster.machine.views.reading import RecordSlice

T = TypeVar("T")


class DeliveredSlice(msgspec.Struct, frozen=True, gc=False):
    """Stored messages, and what their deliveries have in common."""

    stored: RecordSlice
    priority: str
    """Name of the level."""
    delivery_count: int
    nonce: bytes = b""
    expires_ms: int = 0
    """Log time at which their leases end; 0 without leases."""


class Sliced(Sequence[T]):
    """A sequence of messages or deliveries that also shows them as `slices`."""

    __slots__ = ("_items", "_unpack", "slices")

    def __init__(self, slices: list[DeliveredSlice], unpack: Callable[[list[DeliveredSlice]], list[T]]) -> None:
        self.slices = slices
        self._unpack = unpack
        self._items: list[T] | None = None

    def __len__(self) -> int:
        return sum(each.stored.count for each in self.slices)

    def __bool__(self) -> bool:
        return bool(self.slices)

    def __iter__(self) -> Iterator[T]:
        return iter(self._unpacked())

    @overload
    def __getitem__(self, index: int) -> T: ...

    @overload
    def __getitem__(self, index: slice) -> list[T]: ...

    def __getitem__(self, index: int | slice) -> T | list[T]:
        return self._unpacked()[index]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and list(self) == list(other)

    __hash__ = None  # type: ignore[assignment]

    def _unpacked(self) -> list[T]:
        if self._items is None:
            self._items = self._unpack(self.slices)
        return self._items
