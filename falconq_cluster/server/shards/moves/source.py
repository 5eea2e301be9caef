"""The source's side of a move: one member reads the families' rows for the target (machine/views/export.py)."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.imports import FinishImport, ImportRows
from falconq_cluster.server.machine.machine import Applied
from falconq_cluster.server.machine.views.export import PAGE_BYTES_MAX, Export
from falconq_cluster.server.shards.directory.changes import refused
from falconq_cluster.server.shards.directory.inspection import check_link, crossing_link
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.transport.calls import GetRows

EXPORTS_MAX = 4
IDLE_MS = 30_000
"""The state of a copy to another shard is dropped if that shard has not requested a page for this long."""


class Rows(msgspec.Struct, frozen=True):
    """One page of the stored rows that a move copies from the source shard to the target."""

    page: ImportRows
    finish: FinishImport | None
    is_caught_up: bool
    sent_bytes: int
    total_bytes: int
    now_ms: int
    """The source's current log time when it made the page.

    The time in the page itself may be much older, because an idle shard stores no new times.
    """


@dataclass(slots=True)
class _Running:
    export: Export
    index_checks: Iterator[int]
    """Checks the indexes of the store's LevelDB tables, one step for each item.

    A damaged index makes reads skip rows silently, so the copy is complete only once all steps have passed (P26).
    """
    target: int
    called_ms: int
    last: Rows | None = None
    """The last page is kept, so that a retried call gets it again."""


class Exports:
    """The copies of families that this node is sending to other shards. Their progress is kept in memory only."""

    def __init__(self, local: LocalShard) -> None:
        self._local = local
        self._running: dict[bytes, _Running] = {}

    async def rows(self, call: GetRows) -> Rows:
        """Returns the page with this number. Raises: precondition_failed if the move must begin again, overloaded."""
        local, families, attempt, sequence = self._local, call.families, call.attempt, call.sequence
        local.check_available()
        if call.version < local.state.cluster.version:
            raise refused(f"{local.name} has a later cluster version than the target; upgrade the target first")
        if local.state.clock.shift is not None:
            raise refused(f"{local.name} is still moving its delayed messages after a reset of its clock")
        if attempt not in self._running and not sequence:
            self._begin(families, attempt, call.target)
        running = self._running.get(attempt)
        if running is None or running.export.machine is not local.machine:
            raise refused(f"the member {local.member.node} of {local.name} has restarted, or installed a snapshot")
        export, running.called_ms = running.export, local.clock.monotonic_ms()
        if running.last is None or running.last.page.sequence != sequence:
            if sequence != export.page_count:
                raise refused(f"the page {sequence} was requested out of order")
            page, finish = export.next_page(local.raft.elapsed_ms())
            is_whole = export.is_caught_up and self._check_next_indexes(attempt)
            if is_whole:
                # Since the first page, the families may have moved or got a dead-letter topic in another family.
                self._check(families)
            sizes = export.sent_bytes, export.total_bytes
            running.last = Rows(page, finish if is_whole else None, is_whole, *sizes, local.raft.log_time_ms())
        return running.last

    def _check_next_indexes(self, attempt: bytes) -> bool:
        """Checks about `PAGE_BYTES_MAX` more bytes of the store's indexes, and returns whether all have been checked.

        Raises: precondition_failed.
        """
        try:
            return all(size < PAGE_BYTES_MAX for size in accumulate(self._running[attempt].index_checks))
        except OSError as error:
            # Drop the whole attempt. The failed iterator yields nothing more, so a retried call would wrongly conclude
            # that the check is complete.
            del self._running[attempt]
            raise refused(f"the member {self._local.member.node} could not check its store: {error}") from error

    def _begin(self, families: tuple[str, ...], attempt: bytes, target: int) -> None:
        local = self._local
        self._check(families)
        # A target fetches one copy at a time, so its earlier exports are abandoned.
        self._keep({key: each for key, each in self._fresh().items() if each.target != target and not _is_over(each)})
        if len(self._running) >= EXPORTS_MAX:
            raise FalconQError("overloaded", f"{local.name} is already copying families to {EXPORTS_MAX} shards")
        export = Export(local.machine, families, attempt)
        running = _Running(export, local.check_indexes(), target, local.clock.monotonic_ms())
        self._keep(self._running | {attempt: running})

    def _check(self, families: tuple[str, ...]) -> None:
        local, state = self._local, self._local.state
        if state.directory.layout is None:
            raise refused(f"{local.name} has no directory of shards yet")
        if any(state.directory.shard_of(family) != state.shard_number for family in families):
            raise refused(f"the families no longer live in {local.name}")
        if not local.raft.elapsed_ms():
            raise FalconQError("not_ready", f"this member of {local.name} has no contact with a leader")
        check_link(crossing_link(state, frozenset(families), state.directory.layout.family_dots))

    def _fresh(self) -> dict[bytes, _Running]:
        since_ms = self._local.clock.monotonic_ms() - IDLE_MS
        return {key: each for key, each in self._running.items() if each.called_ms > since_ms}

    def _keep(self, running: dict[bytes, _Running]) -> None:
        self._running = running
        self._local.watch_entries(self._applied if running else None)

    def _applied(self, applied: Applied) -> None:
        self._keep(self._fresh())
        for each in self._running.values():
            if not _is_over(each):
                each.export.applied(applied.changes)


def _is_over(running: _Running) -> bool:
    return running.last is not None and running.last.finish is not None
