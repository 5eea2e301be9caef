"""The store interface: ordered keys and values, written in atomic batches.

Rules:
- A batch is applied whole or not at all.
- Batches become durable in the order of their writes, so a power loss leaves a prefix of them.
- One thread at a time reads and writes. Blocking calls (`flush`, `compact`, `close`, `discard`) run in another thread,
  in the order of their requests.
- The reading and writing side calls `retire` before a close is requested.
"""

from collections.abc import Iterator, Sequence
from typing import Protocol

from falconq_cluster.common.errors import REPLACE_DATA, CorruptionError

Change = tuple[bytes, bytes | None]
"""(key, value) puts, (key, None) deletes."""


class StoreClosedError(RuntimeError):
    """A use of a retired or closed store or snapshot. Work that spans loop iterations must expect it."""


class StoreDamageError(CorruptionError):
    """The files of the store in `path` are damaged."""

    def __init__(self, path: str, what: str) -> None:
        self.path = path
        self.finding = f"{path}: the store is damaged ({what})"
        super().__init__(f"{self.finding}; {REPLACE_DATA}")


class Reader(Protocol):
    """Reads the store. Raises: StoreClosedError once it is retired, also in the middle of a scan."""

    def get(self, key: bytes) -> bytes | None:
        """The value of the key, or None."""

    def scan(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Pairs with start <= key < stop in key order (descending when reverse), as of the call."""

    def scan_keys(self, start: bytes, stop: bytes, *, reverse: bool = False) -> Iterator[bytes]:
        """The keys that `scan` would yield, without their values."""


class StoreSnapshot(Reader, Protocol):
    """A frozen state of the store, readable until the store is retired."""

    def close(self) -> None:
        """Release the state."""


class Store(Reader, Protocol):
    """Ordered bytes on one node's disk."""

    def write(self, changes: Sequence[Change]) -> None:
        """Apply all changes atomically; the last change of a key wins. Visible at once, durable after `flush`."""

    def flush(self) -> None:
        """Block until every batch written before the call is durable. May run in another thread during `write`.

        Raises: OSError, StoreClosedError.
        """

    def snapshot(self) -> StoreSnapshot:
        """Freeze the current state."""

    @property
    def has_snapshots(self) -> bool:
        """Whether an open snapshot keeps deleted data on the disk."""

    def approximate_bytes(self, start: bytes, stop: bytes) -> int:
        """Estimated bytes on disk of the range; 0 when unknown."""

    @property
    def is_behind(self) -> bool:
        """Whether unmerged tables slow writes down: write less until they are merged."""

    @property
    def is_nearly_behind(self) -> bool:
        """Whether writes that are not urgent should be deferred, so that the urgent ones are not slowed down."""

    def compact(self, start: bytes, stop: bytes, bytes_max: int | None = None) -> bytes | None:
        """Block until deleted data of the range takes no space. May run in another thread during `write`.

        What is rewritten needs room twice until the call ends. With `bytes_max`, only a first slice of about that size
        is compacted. Returns the key at which the rest of the range starts, or None if nothing is left.
        Raises: OSError, StoreClosedError.
        """

    def check(self) -> Iterator[int]:
        """Verify all files, in blocking steps that each yield the bytes they read. May run in another thread.

        Raises: StoreDamageError, OSError, StoreClosedError.
        """

    def check_indexes(self) -> Iterator[int]:
        """Verify the tables' indexes and filters, whose damage could have hidden rows from earlier reads.

        It runs in steps like those of `check`. The thread that reads the store calls it, and damage is reported like
        that of a read. Raises: StoreDamageError, OSError.
        """

    def drop_history(self, bytes_min: int) -> None:
        """Reset the store's housekeeping files (LevelDB's `LOG` and `MANIFEST`) once they have grown by `bytes_min`.

        Raises: OSError, CorruptionError.
        """

    def retire(self) -> None:
        """End all use: from now on reads and writes raise, also on snapshots. Does not block; idempotent."""

    def close(self) -> None:
        """Retire, flush and release the store; waits for blocking calls in other threads. Idempotent.

        Raises: OSError when the flush failed; the store is released then too.
        """

    def discard(self) -> None:
        """Release a store whose content is no longer needed: like `close`, but a failed flush is not reported."""
