"""The store that a snapshot pull fills, and the queue of all work on it.

Rules:
- All work runs in the background worker, in the order of the requests: a store is never closed while in use, and an
  abandoned pull's files are gone before the next pull opens its store at the same path.
- Once the store is no longer wanted, no more work is done on it and its errors are ignored.
- The machine is also loaded in the worker: store and machine are used elsewhere only after `finish` has reported.
"""

from collections.abc import Callable, Sequence

from falconq_cluster.common.errors import StopProcess
from falconq_cluster.server.machine.machine import Machine
from falconq_cluster.server.raft.ports import DiskWorker
from falconq_cluster.server.raft.replica import Replica
from falconq_cluster.server.storage.disk_errors import stop_for
from falconq_cluster.server.storage.store import Change, Store


class IncomingStore:
    """An empty store next to the one in use."""

    def __init__(
        self, replica: Replica, background: DiskWorker, fatal: Callable[[StopProcess], None], *, is_trial: bool = False
    ) -> None:
        """Queue the opening of the store. `fatal` receives errors until the store is released or discarded."""
        self.is_trial = is_trial
        """Whether nothing is stored, because the pull only has to show that the source can read its data (P27)."""
        self._replica = replica
        self._background = background
        self._fatal = fatal
        self._path = replica.incoming_path()
        self._store: Store | None = None
        self._machine: Machine | None = None
        self._is_wanted = True
        self._do(self._open, lambda: None)

    def write(self, changes: Sequence[Change], written: Callable[[], None]) -> None:
        """Write the changes, then call `written` on the loop."""
        self._do(lambda: self.store.write(changes), written)

    def finish(self, finished: Callable[[], None]) -> None:
        """Make the store durable and load the machine, then call `finished` on the loop."""
        self._do(self._finish, finished)

    def release(self) -> None:
        """Close the store but keep its files, because the pointer file may already name it as the current store."""
        self._end(self.store.close)

    def discard(self) -> None:
        """Close the store and remove its files."""

        def work() -> None:
            if self._store is not None:
                self._store.discard()
            self._replica.remove_incoming(self._path)

        self._end(work)

    @property
    def store(self) -> Store:
        assert self._store is not None, "the store is opened first, since all is done in order"
        return self._store

    @property
    def machine(self) -> Machine:
        """The machine loaded from the store; available once `finish` has reported."""
        assert self._machine is not None, "the machine is there once `finish` has reported"
        return self._machine

    def _open(self) -> None:
        self._store = self._replica.open_incoming(self._path)

    def _finish(self) -> None:
        self.store.flush()
        self._machine = self._replica.load(self.store)

    def _do(self, work: Callable[[], None], then: Callable[[], None]) -> None:
        def step() -> None:
            if self._is_wanted and not self.is_trial:
                work()

        def done(error: BaseException | None) -> None:
            if not self._is_wanted:
                return
            if error is not None:
                self._fatal(stop_for("the incoming snapshot could not be stored", error))
            else:
                then()

        self._background.submit([step], done)

    def _end(self, work: Callable[[], None]) -> None:
        self._is_wanted = False
        self._background.submit([work], lambda _error: None)
