"""Replaces a running node's damaged journal, which loses nothing if the store has the damaged entries (P27)."""

from collections.abc import Callable

from falconq_cluster.common.errors import CorruptionError
from falconq_cluster.server.raft.core import Core
from falconq_cluster.server.raft.ports import DiskWorker
from falconq_cluster.server.storage.disk_errors import stop_for


def repair_journal(
    core: Core,
    *,
    background: DiskWorker,
    guarded: Callable[[Callable[[], None]], None],
    repaired: Callable[[], None],
    failed: Callable[[BaseException], None],
) -> None:
    """Flushes the store, and then lets the next sync write the journal again from there.

    `failed` gets the error if a later entry is damaged and no longer in memory.
    """
    # Write another group, because recovery would take a damaged last group for a torn write and drop it.
    core.journal.touch()
    core.request_step()
    index, flush = core.replica.flush_job()

    def flushed(error: BaseException | None) -> None:
        if error is not None:
            raise stop_for("the store could not be flushed", error)
        core.replica.flushed(index)
        try:
            core.journal.rewrite(core.replica.flushed_index)
        except (CorruptionError, OSError) as damage:
            failed(damage)
        else:
            core.request_step()
            repaired()

    background.submit([flush], lambda error: guarded(lambda: flushed(error)))
