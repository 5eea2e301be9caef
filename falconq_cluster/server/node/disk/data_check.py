"""The background check, which finds damage in data that nobody reads (P26).

A pass reads the journal's segments and then the store. Each step is one small job of the background worker, and is
followed by a pause that limits the rate of reading. The time at which the last whole pass ended is kept in a file, so
restarts don't change when the next pass is due. An interrupted pass starts again from its beginning.
"""

import errno
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from falconq_cluster.common.errors import ConfigurationError, CorruptionError
from falconq_cluster.server.clock import Alarm, Clock
from falconq_cluster.server.raft.journal.journal import Journal
from falconq_cluster.server.raft.ports import DiskWorker, EventLog
from falconq_cluster.server.raft.replica import Replica
from falconq_cluster.server.raft.snapshots.transfer import KEY_SPACE_END
from falconq_cluster.server.storage.files import FileSystem

CHECKED_FILE = "checked"
SETTLE_MS = 600_000
"""After the node starts or a pass fails, the next pass waits at least this long (or the check interval, if less)."""
REREAD_MS = 1000
"""After this pause, a journal that could not be read gets a second try."""
JOURNAL_COST = 4
"""Checking a byte of the journal, whose records are small, costs as much CPU time as this many of the store."""


@dataclass(frozen=True, slots=True)
class CheckLimits:
    """See docs/reference/configuration.md."""

    store_check_interval_ms: int = 86_400_000
    store_check_bytes_per_s: int = 4 * 1024 * 1024


class _Part(NamedTuple):
    """A segment of the journal, or the store."""

    steps: Iterator[int]
    is_in_use: Callable[[], bool]
    is_journal: bool


class DataCheck:
    """Checks one node's data, from `start` to `stop`."""

    def __init__(
        self,
        replica: Replica,
        journal: Journal,
        *,
        store_damaged: Callable[[CorruptionError], None],
        journal_damaged: Callable[[BaseException, Callable[[], None]], None],
        files: FileSystem,
        data_dir: str,
        background: DiskWorker,
        clock: Clock,
        limits: CheckLimits,
        log: EventLog,
    ) -> None:
        """`journal_damaged(error, go_on)` ends the process, or drops the journal's segments and then calls `go_on`."""
        self._replica = replica
        self._journal = journal
        self._store_damaged = store_damaged
        self._journal_damaged = journal_damaged
        self._files = files
        self._path = f"{data_dir}/{CHECKED_FILE}"
        self._background = background
        self._clock = clock
        self._limits = limits
        self._log = log
        data = files.read_file(self._path) or b""
        self.checked_ms = int(data) if data.isdigit() else 0
        """The wall time at which the last whole pass ended; 0 if there was none."""
        self._due_ms: int | None = None
        """The monotonic time at which the next periodic pass is due."""
        self._parts: deque[_Part] = deque()
        self._is_running = self._is_wanted_again = self._is_stopped = False
        self._is_rereading = False
        self._began_ms = self._read_bytes = self._total_bytes = 0
        self._next_pass, self._next_step = Alarm(clock, self._begin), Alarm(clock, self._step)

    @property
    def percent(self) -> int | None:
        """How far the running pass has come; None if there is none."""
        return min(99, 100 * self._read_bytes // max(1, self._total_bytes)) if self._is_running else None

    @property
    def overdue_ms(self) -> int:
        """How long ago the next periodic pass became due.

        It is 0 if that time has not come, or no pass is scheduled.
        """
        return 0 if self._due_ms is None else max(0, self._clock.monotonic_ms() - self._due_ms)

    def start(self) -> None:
        if interval_ms := self._limits.store_check_interval_ms:
            settle_ms = min(SETTLE_MS, interval_ms)
            left_ms = self.checked_ms + interval_ms - self._clock.wall_ms() if self.checked_ms else settle_ms
            self._due_ms = self._clock.monotonic_ms() + min(left_ms, interval_ms)
            self._next_pass.set(min(max(left_ms, settle_ms), interval_ms))

    def stop(self) -> None:
        self._is_stopped = True
        self._next_pass.cancel()
        self._next_step.cancel()

    def request(self) -> None:
        """Starts a pass now, or after the running one, which may already have read the part that is now damaged."""
        if self._is_running:
            self._is_wanted_again = True
        elif not self._is_stopped:
            self._next_pass.cancel()
            self._begin()

    def _begin(self) -> None:
        replica, journal, store = self._replica, self._journal, self._replica.store
        if replica.damaged is not None:
            return  # The end of the repair requests a pass.
        self._is_running, self._is_wanted_again = True, False
        self._parts = deque(
            _Part(steps, partial(journal.has_segment, number), is_journal=True)
            for number, steps in journal.checks().items()
        )
        self._parts.append(_Part(store.check(), lambda: replica.store is store, is_journal=False))
        self._began_ms, self._read_bytes = self._clock.monotonic_ms(), 0
        self._total_bytes = journal.bytes_on_disk + store.approximate_bytes(b"", KEY_SPACE_END)
        self._step()

    def _step(self) -> None:
        part = self._parts[0]
        sizes: list[int | None] = []
        self._background.submit([lambda: sizes.append(next(part.steps, None))], partial(self._stepped, part, sizes))

    def _stepped(self, part: _Part, sizes: list[int | None], error: BaseException | None) -> None:
        if self._is_stopped:
            return
        if not part.is_in_use():
            self._parts.popleft()
            if self._parts:
                self._step()
            else:
                self._begin()  # A snapshot has replaced the store.
        elif error is not None:
            self._failed(part, error)
        elif (size := sizes[0]) is not None:
            self._read_bytes += size
            cost = size * JOURNAL_COST if part.is_journal else size
            self._next_step.set(1000 * cost // self._limits.store_check_bytes_per_s)
        elif part.is_journal:
            self._parts.popleft()
            self._step()
        else:
            self._passed()

    def _failed(self, part: _Part, error: BaseException) -> None:
        is_unreadable = isinstance(error, OSError) and error.errno in (errno.EIO, errno.ENOENT)
        if part.is_journal and is_unreadable and not self._is_rereading:
            # The error may be temporary, so read again first. A repair may stop the node, or force a follower to fetch
            # a snapshot.
            self._is_rereading = True
            self._log("store_check_failed", reason=repr(error))
            self._next_pass.set(REREAD_MS)
        elif part.is_journal and (is_unreadable or isinstance(error, CorruptionError | ConfigurationError)):
            self._journal_damaged(error, self._skip_journal)
        elif isinstance(error, CorruptionError):
            self._store_damaged(error)
        else:  # Too many open files, for example, say nothing about the data.
            self._log("store_check_failed", reason=repr(error))
            self._end(min(SETTLE_MS, self._limits.store_check_interval_ms))

    def _skip_journal(self) -> None:
        self._parts = deque(part for part in self._parts if not part.is_journal)
        if not self._is_stopped:
            self._step()

    def _passed(self) -> None:
        now_ms, interval_ms = self._clock.monotonic_ms(), self._limits.store_check_interval_ms
        self.checked_ms = self._clock.wall_ms()
        self._due_ms = now_ms + interval_ms if interval_ms else None
        self._log("store_checked", read_bytes=self._read_bytes, took_ms=now_ms - self._began_ms)
        self._background.submit([partial(self._files.replace_file, self._path, b"%d" % self.checked_ms)], self._saved)
        self._end(interval_ms)

    def _saved(self, error: BaseException | None) -> None:
        if error is not None:  # This is harmless: after a restart, the next pass only comes early.
            self._log("store_check_failed", reason=repr(error))

    def _end(self, next_in_ms: int) -> None:
        self._is_running = self._is_rereading = False
        self._parts.clear()
        if self._is_wanted_again:
            self._begin()
        elif next_in_ms:
            self._next_pass.set(next_in_ms)
