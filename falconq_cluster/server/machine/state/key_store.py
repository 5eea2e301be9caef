"""One log entry's cache of the rows that let partition keys take turns.

These rows are the key queues, which list each key's waiting messages, and the bitmaps of *taken* messages, which were
delivered or have expired ahead of a consumer's cursor.

Rules:
- Nothing stays in memory after the entry, so memory does not depend on the number of keys.
- Rows are found by their keys and never by a scan, which would have to step over deleted rows.
- Each row is written at most once, at the end of the entry, and only if it differs from the store.
"""

from collections.abc import Iterator

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import KeyQueue, KeyRow
from falconq_cluster.server.machine.format.row_codec import decode_key_row, encode_row
from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from falconq_cluster.server.storage.store import Change, Reader

RANKED_COUNT_MIN = 8
"""Keys with at least this many waiting messages are also listed by size, so that a view finds the largest."""
RETRY_LEVELS = 128
"""A key's queue of retries has its priority level plus this as its `level`.

Its stored pages therefore get other keys than those of the queue of new messages with the same priority.
"""


class KeyEntry:
    """The queues of one partition key. Each priority level with waiting messages has one, the least urgent first."""

    __slots__ = (
        "is_changed",
        "is_stored",
        "is_throttled",
        "key",
        "queues",
        "retried_levels",
        "retries",
        "stored_count",
    )

    def __init__(self, key: bytes, row: KeyRow | None) -> None:
        self.key = key
        self.is_changed, self.is_stored = False, row is not None
        row = row or KeyRow([])
        self.queues, self.retries, self.retried_levels = row.queues, row.retries, row.retried_levels
        self.is_throttled, self.stored_count = row.is_throttled, self.count

    @property
    def count(self) -> int:
        """The number of waiting messages in all levels."""
        queues = self.queues
        return queues[0].count if len(queues) == 1 else sum(queue.count for queue in queues)

    def queue(self, level: int) -> KeyQueue | None:
        for queue in self.queues:
            if queue.level == level:
                return queue
        return None

    def retry_queue(self, level: int) -> KeyQueue | None:
        """Returns the key's due retries of this priority, or None if it has none."""
        for queue in self.retries:
            if queue.level == level + RETRY_LEVELS:
                return queue
        return None


def _size_class(count: int) -> int:
    return count.bit_length() if count >= RANKED_COUNT_MIN else 0


class KeyStore:
    """Reads rows on demand, and collects their changes."""

    __slots__ = ("_bits", "_entries", "_pages", "_reader", "_stored_bits", "rows")

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self.rows = BufferedRows(reader)
        """The rows of stored retries (machine/delivery/retries.py)."""
        self._entries: dict[bytes, dict[bytes, KeyEntry]] = {}
        """The `KeyEntry`s that were read, first by the `keys.owner` of a consumer's key queues, and then by key."""
        self._pages: dict[bytes, bytes | None] = {}
        self._bits: dict[bytes, int] = {}
        self._stored_bits: dict[bytes, int] = {}

    def entry(self, owner: bytes, key: bytes) -> KeyEntry:
        """Returns the key's entry, which has no queues if nothing waits. Whoever changes it sets `is_changed`."""
        entries = self._entries.get(owner)
        if entries is None:
            entries = self._entries[owner] = {}
        entry = entries.get(key)
        if entry is None:
            value = self._reader.get(keys.KEY_QUEUE + owner + key)
            entry = entries[key] = KeyEntry(key, None if value is None else decode_key_row(value))
        return entry

    def page(self, name: bytes) -> bytes:
        """Returns a stored page of a key's queue, which has packed positions of messages (`rows.RUN`).

        Raises: CorruptionError, if the page does not exist.
        """
        runs = self._pages[name] if name in self._pages else self._reader.get(name)
        if runs is None:
            raise CorruptionError(f"there is nothing at key {name.hex()}")
        return runs

    def set_page(self, name: bytes, runs: bytes | None) -> None:
        """Writes a page, or deletes it if `runs` is None."""
        self._pages[name] = runs

    def bits(self, name: bytes, *, may_be_stored: bool = True) -> int:
        """Returns a page of the bitmap that marks the messages which were delivered or expired ahead of the cursor."""
        bits = self._bits.get(name)
        if bits is None:
            value = self._reader.get(name) if may_be_stored else None
            bits = self._bits[name] = self._stored_bits[name] = int.from_bytes(value or b"", "little")
        return bits

    def set_bits(self, name: bytes, bits: int) -> None:
        """Replaces a page that `bits` has read."""
        self._bits[name] = bits

    def changes(self) -> Iterator[Change]:
        """Yields the changes that the log entry has made to these rows."""
        for owner, entries in self._entries.items():
            for key, entry in entries.items():
                if not entry.is_changed or not (entry.queues or entry.is_stored):
                    continue
                row = KeyRow(entry.queues, entry.retries, entry.retried_levels, entry.is_throttled)
                yield keys.KEY_QUEUE + owner + key, encode_row(row) if entry.queues else None
                before, after = _size_class(entry.stored_count), _size_class(entry.count)
                if before != after:
                    if before:
                        yield keys.key_size_key(owner, before, key), None
                    if after:
                        yield keys.key_size_key(owner, after, key), b""
        yield from self._pages.items()
        yield from self.rows.changes()
        for name, bits in self._bits.items():
            if bits != self._stored_bits[name]:
                yield name, bits.to_bytes((bits.bit_length() + 7) // 8, "little") if bits else None
