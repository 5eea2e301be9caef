"""Calls `LevelStore.watch_merges` periodically, so that a merge by LevelDB can't hide damage (P26).

Each round makes a hard link to every new table file, so that the file survives when LevelDB merges and deletes it. It
then checks the files that have been merged, and removes their links (storage/held.py).

The rounds need a worker of their own. Behind a flush, which can last for several merges, the merged files would fill
a disk that is low.
"""

from collections.abc import Callable

from falconq_cluster.server.clock import Clock
from falconq_cluster.server.raft.ports import DiskWorker, EventLog
from falconq_cluster.server.storage.leveldb import LevelStore
from falconq_cluster.server.storage.store import Store, StoreDamageError

PAUSE_MS_MIN, PAUSE_MS_MAX = 1000, 10_000
PAUSE_FACTOR = 20
"""A round takes longer in a larger store, so the pause after it is this many times as long."""
ROOMY_DISK_BYTES = 4 << 30
"""On a smaller disk the pause is shorter in proportion, because the merged tables take room until the next round."""
SHORT_PAUSE_MS_MIN = 15


class MergeWatch:
    """Runs a round in the background after each pause, from `start` to `stop`."""

    def __init__(
        self,
        store: Callable[[], Store],
        worker: DiskWorker,
        clock: Clock,
        log: EventLog,
        disk_bytes: int = ROOMY_DISK_BYTES,
    ) -> None:
        """`disk_bytes` is the size of the store's disk, or 0 if that is unknown."""
        self._disk_bytes = min(disk_bytes, ROOMY_DISK_BYTES) or ROOMY_DISK_BYTES
        self._store = store
        self._worker = worker
        self._clock = clock
        self._log = log
        self._took_ms = 0
        self._has_failed = self._is_stopped = False

    def start(self) -> None:
        pause_ms = min(max(PAUSE_FACTOR * self._took_ms, PAUSE_MS_MIN), PAUSE_MS_MAX)
        self._clock.call_later(max(pause_ms * self._disk_bytes // ROOMY_DISK_BYTES, SHORT_PAUSE_MS_MIN), self._begin)

    def stop(self) -> None:
        self._is_stopped = True

    def _begin(self) -> None:
        if not self._is_stopped and isinstance(store := self._store(), LevelStore):
            self._worker.submit([lambda: self._run(store)], self._ended)
        elif not self._is_stopped:
            self.start()

    def _run(self, store: LevelStore) -> None:
        began = self._clock.monotonic_ms()
        store.watch_merges()
        self._took_ms = self._clock.monotonic_ms() - began

    def _ended(self, error: BaseException | None) -> None:
        """Logs the first error of a series of failed rounds, and schedules the next round.

        Damage is not logged here, because the store reports it itself. Any other error leaves the store usable.
        """
        if error is not None and not self._has_failed and not isinstance(error, StoreDamageError):
            self._log("store_merges_unchecked", reason=repr(error))
        self._has_failed = error is not None
        self.start()
