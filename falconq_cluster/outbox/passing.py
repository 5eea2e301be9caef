"""Finds the rows of a topic that may pass its delayed rows while the cluster refuses those with `delayed_full`.

A row may pass if it has no delay left, and shares no key with an earlier row that waits. Each search lists the ids of
the topic's rows anew, because a row with a low id may commit late, and another relay may have published some. Only what
a row's body says is remembered, so that each body is read once.
"""

import time
from collections.abc import Sequence
from typing import NamedTuple

from falconq_cluster.outbox.chains import keys_of
from falconq_cluster.outbox.publishes import due_ms
from falconq_cluster.outbox.table import ROWS_MAX, Row, Table

SEARCHED_MAX = 100_000
"""Only so many of a topic's oldest rows are searched, which takes about 25 MB of memory. Later ones wait."""
LEARN_S = 0.25
"""One search reads unknown rows for about this long, because the rows of other topics wait meanwhile."""
REST_FACTOR = 4
"""After a search that has found nothing new, the next one waits this many times as long as it took."""


class _Known(NamedTuple):
    due_ms: int
    key_hashes: tuple[int, ...]


class Passing:
    """Searches the rows of one topic."""

    def __init__(self, topic: str) -> None:
        self.next_at = 0.0
        """The monotonic time from which another search is due."""
        self._topic = topic
        self._known: dict[int, _Known] = {}

    async def read(self, table: Table) -> list[Row]:
        """Returns the next rows that may pass, in the order of their ids. Raises: DatabaseError."""
        began = time.monotonic()
        ids = await table.waiting_ids(self._topic, SEARCHED_MAX)
        self._known = {each: self._known[each] for each in ids if each in self._known}
        unknown = [each for each in ids if each not in self._known]
        await self._learn(table, unknown)
        free = self._free(ids)
        now = time.monotonic()
        self.next_at = now if free or unknown else now + REST_FACTOR * (now - began)
        return await table.read_ids(self._topic, free) if free else []

    async def _learn(self, table: Table, ids: Sequence[int]) -> None:
        deadline, start = time.monotonic() + LEARN_S, 0
        while start < len(ids) and time.monotonic() < deadline:
            rows = await table.read_ids(self._topic, ids[start : start + ROWS_MAX])
            if not rows:
                return
            for row in rows:
                self._known[row.id] = _Known(due_ms(row), tuple(map(hash, keys_of(row))))
            start += len(rows)

    def _free(self, ids: Sequence[int]) -> list[int]:
        now_ms, free = time.time() * 1000, list[int]()
        waiting_keys: set[int] = set()
        for each in ids:
            if (known := self._known.get(each)) is None or len(free) == ROWS_MAX:
                break  # An unknown row may share a key with any later one.
            if known.due_ms > now_ms or not waiting_keys.isdisjoint(known.key_hashes):
                waiting_keys.update(known.key_hashes)
            else:
                free.append(each)
        return free
