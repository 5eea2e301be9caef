"""The pulls that a consumer remembers by their attempt ids, so that a repeated pull returns the result of the first.

Rules (P13):
- An attempt is kept until it expires; only the next attempt of the same worker replaces it earlier.
- Attempts are ordered by expiry.
"""

from collections.abc import Iterator

import msgspec

from falconq_cluster.server.machine.format.consumer_rows import AttemptRow

_RANGES_EACH = 8
"""An attempt counts once more toward the limits for every this many ranges of offsets in its result.

That many ranges take as much memory as a whole attempt with one range.
"""


class AttemptCount:
    """The sum of `Attempt.count` over the remembered pulls of all consumers."""

    __slots__ = ("value",)

    def __init__(self) -> None:
        self.value = 0


class Attempt(msgspec.Struct, frozen=True):
    """One remembered pull and its result."""

    number: int
    row: AttemptRow

    @property
    def count(self) -> int:
        """Its weight against the limits: large attempts count more, so a limit on the count also bounds memory."""
        return 1 + len(self.row.ranges) // _RANGES_EACH

    def is_over(self, elapsed_ms: int) -> bool:
        """Whether it has expired at this elapsed time: a repeat is no longer recognized."""
        return self.row.until_ms <= elapsed_ms


class Attempts:
    """The remembered attempts of one consumer, ordered by expiry."""

    __slots__ = ("_known", "_total", "count")

    def __init__(self, total: AttemptCount) -> None:
        self._known: dict[tuple[str, str], Attempt] = {}
        """Holds each worker's last attempt under (worker, ""), and each attempt without a worker under ("", id)."""
        self._total = total
        self.count = 0
        """The sum of `Attempt.count` over this consumer's attempts."""

    def __len__(self) -> int:
        return len(self._known)

    def __iter__(self) -> Iterator[Attempt]:
        return iter(self._known.values())

    def find(self, attempt: str, worker: str) -> Attempt | None:
        """The worker's last attempt; without a worker, the attempt with this id."""
        return self._known.get(_name(attempt, worker))

    def first(self) -> Attempt | None:
        """The one that expires first."""
        return next(iter(self._known.values()), None)

    def add(self, attempt: Attempt) -> None:
        """Adds an attempt. It must expire after all others, and `find` must not know it yet."""
        self._known[_name(attempt.row.attempt, attempt.row.worker)] = attempt
        self._add(attempt.count)

    def update(self, attempt: Attempt) -> None:
        """Replaces a known attempt by one with the same ranges and expiry."""
        self._known[_name(attempt.row.attempt, attempt.row.worker)] = attempt

    def drop(self, attempt: Attempt) -> None:
        del self._known[_name(attempt.row.attempt, attempt.row.worker)]
        self._add(-attempt.count)

    def forget(self) -> None:
        """Drop all, since the consumer is deleted or moved."""
        self._known.clear()
        self._add(-self.count)

    def _add(self, count: int) -> None:
        self.count += count
        self._total.value += count


def _name(attempt: str, worker: str) -> tuple[str, str]:
    return (worker, "") if worker else ("", attempt)
