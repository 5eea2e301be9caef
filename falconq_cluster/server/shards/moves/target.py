"""The target's side of a move: its leader fetches the families that the directory sends to it.

    check -> copy while the source serves -> shard 0 fences the families -> copy the rest -> shard 0 switches the homes

A fence stops all requests to a family. The move and the fence are recorded in the directory, so a new leader can go on.
After a failure, the fence is lifted and the copy is discarded. The move then begins again, unless the failure is
permanent.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import count, islice

import structlog

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.directory import Home, MoveState, Shard
from falconq_cluster.server.machine.commands.imports import EXPECTED_MAX, ExpectFamilies, FinishImport, ImportRows
from falconq_cluster.server.machine.operations.imports.imports import has_earlier_copy, has_imported
from falconq_cluster.server.shards.directory import changes
from falconq_cluster.server.shards.directory.changes import refused
from falconq_cluster.server.shards.local import LocalShard
from falconq_cluster.server.shards.moves.checks import check_move
from falconq_cluster.server.shards.moves.source import Rows
from falconq_cluster.server.shards.transport.calls import (
    CALL_MS,
    EndMove,
    FailMove,
    Fence,
    GetMoves,
    GetRows,
    Moves,
    Phase,
    Progress,
)
from falconq_cluster.server.shards.transport.peers import Peers
from falconq_cluster.server.shards.transport.pool import Pool

log = structlog.get_logger(__name__)

TRIES = 3
LOOK_MS = 100
BACKOFF_MS, BACKOFF_MS_MAX = 250, 30_000
AHEAD_MS_MAX = 60_000
"""A move is refused if the source's clock is more than this ahead of the target's.

Storing the copied data advances the target's log time to the source's.
"""
BEHIND_MS_MAX = 3_600_000
"""A move is refused if the source's clock is more than this behind the target's.

Otherwise the messages' delays and times to live would end too early in the target.
"""
_SET_CLOCKS = "correct the machines' clocks, and run 'falconq cluster reset-clock --shard' for the shard that is ahead"
BUSY_WAIT_MS = 2000
"""A copied page waits at most this long for the target's busy store, so that a move ends even under constant load."""
FAILED_COPIES_MAX = 10
"""A move is given up after this many failed attempts to copy, since each attempt may pause the families."""
SMALL_COPY_BYTES = 1 << 20
"""A move may copy this many bytes even if the target's disk has no room to spare."""
ATTEMPT_BYTES = 16
Families = tuple[str, ...]


class _FinalError(FalconQError):
    """A permanent failure, which a retry can't fix."""

    def __init__(self, reason: str) -> None:
        super().__init__("precondition_failed", reason)


@dataclass(slots=True)
class _Attempts:
    number: int
    """The number of the move in the directory."""
    copied_bytes: int = 0
    total_bytes: int = 0
    error: str | None = None
    failure_count: int = 0
    copy_count: int = 0
    retry_ms: int = 0


class Importer:
    """Carries out the moves into this shard, one at a time, while this member leads."""

    def __init__(self, local: LocalShard, peers: Peers) -> None:
        self._local = local
        self._peers = peers
        self._attempts: dict[Families, _Attempts] = {}
        self._current: Families = ()
        self._turns = count()

    def _groups(self) -> dict[Families, int]:
        """Returns each group of families that moves here together, in the order in which the groups are moved.

        The value is the move's number in the directory.
        """
        state = self._local.state
        recorded = changes.moves_by_group(state.directory, state.shard_number).items()
        return {families: move.number for families, move in recorded if move.state is MoveState.RUNNING}

    async def moves(self, _call: GetMoves) -> Moves:
        """Returns the moves into this shard. Only the leader knows their sizes and errors."""
        local, moves = self._local, []
        is_leader = local.raft.is_leader and await local.refresh_briefly()
        for families in self._groups():
            known = self._attempts.get(families) or _Attempts(0)
            phase: Phase = "paused" if self._fences(families) else "copying" if families == self._current else "waiting"
            source = local.directory.shards[local.directory.home_of(families[0])].name
            moves.append(Progress(families, source, phase, known.copied_bytes, known.total_bytes, known.error))
        return Moves(moves, is_leader)

    def _has_work(self) -> bool:
        state = self._local.state
        own = state.shard_number
        is_target = any(state.directory.target_of(family) == own for family in state.directory.moves)
        return is_target or bool(state.arrivals) or state.imports.staging is not None

    async def run(self) -> None:
        local = self._local
        while True:
            await local.until(self._has_work, None)
            is_due = local.raft.is_leader and local.why_unavailable() is None
            groups, known = self._groups() if is_due else {}, self._attempts
            self._attempts = {
                families: known[families]
                if families in known and known[families].number == number
                else _Attempts(number)
                for families, number in groups.items()
            }
            now_ms, position = local.clock.monotonic_ms(), local.position
            due = (families for families in groups if self._attempts[families].retry_ms <= now_ms)
            # First finish any move whose data is fully copied, ignoring its backoff, because its families are paused
            # and their clients are waiting.
            if complete := next(filter(self._is_complete, groups), None):
                await self._attempt(complete)
                if self._is_complete(complete):
                    await local.rest(BACKOFF_MS)
                continue
            chosen = None
            with suppress(FalconQError):
                if is_due:
                    await self._tidy_up()
                    chosen = next((each for each in due if not has_earlier_copy(local.state, each)), None)
            if chosen:
                await self._attempt(chosen)
            else:
                await local.until(lambda seen=position: local.position != seen, now_ms + LOOK_MS)  # type: ignore[misc]

    async def _tidy_up(self) -> None:
        """Cleans up after an attempt, and forgets the moves that the directory has ended."""
        local = self._local
        await local.catch_up()  # A new leader must first learn the previous leader's progress.
        groups = self._groups()
        if any(map(self._is_complete, groups)):
            return
        # Old data may have a move that only this shard recorded. Forgetting it aborts it: shard 0 lifts its fences.
        if unrecorded := tuple(islice(local.state.arrivals, EXPECTED_MAX)):
            await local.commit(ExpectFamilies(NO_DEADLINE, unrecorded, is_expected=False))
        if (staging := local.state.imports.staging) is not None:
            await local.commit(ExpectFamilies(NO_DEADLINE, staging.families, is_expected=False))
        for fences in filter(None, map(self._fences, groups)):
            await self._end(fences, is_complete=False)

    async def _attempt(self, families: Families) -> None:
        local, attempts, self._current = self._local, self._attempts[families], families
        try:
            await self._move(families, attempts)
        except FalconQError as error:
            attempts.failure_count += 1
            backoff_ms = min(BACKOFF_MS << min(attempts.failure_count, 8), BACKOFF_MS_MAX)
            attempts.retry_ms, attempts.copied_bytes = local.clock.monotonic_ms() + backoff_ms, 0
            if local.raft.is_leader:
                # If this fails, shard 0 resumes the paused families by itself after a while.
                with suppress(FalconQError):
                    await self._fail(families, attempts, error)
        else:
            log.info("families_moved", families=list(families), bytes=attempts.copied_bytes)
        finally:
            self._current = ()

    async def _fail(self, families: Families, attempts: _Attempts, error: FalconQError) -> None:
        local, is_complete = self._local, self._is_complete(families)
        is_new, attempts.error = error.message != attempts.error, error.message
        if (fences := self._fences(families)) and not is_complete:
            await self._end(fences, is_complete=False)
        is_final = not is_complete and (isinstance(error, _FinalError) or attempts.copy_count >= FAILED_COPIES_MAX)
        if (is_new or is_final) and self._groups().get(families) == attempts.number:
            log.warning("move_failed", families=list(families), reason=error.message, is_final=is_final)
            call = FailMove(families=families, target=local.state.shard_number, reason=error.message, is_final=is_final)
            await self._peers.ask(self._peers.first(), call, type(None))

    def _fences(self, families: Families) -> tuple[Home, ...]:
        """Returns the directory entries of those families that are paused (fenced) for a move to this shard."""
        state = self._local.state
        fences = (state.directory.moving.get(family) for family in families)
        return tuple(fence for fence in fences if fence is not None and fence.moving_to == state.shard_number)

    def _is_complete(self, families: Families) -> bool:
        fences = self._fences(families)
        return len(fences) == len(families) and all(has_imported(self._local.state, fence) for fence in fences)

    async def _move(self, families: Families, attempts: _Attempts) -> None:
        local = self._local
        if not self._is_complete(families):
            source, own = (
                local.directory.shards[n] for n in (local.directory.home_of(families[0]), local.state.shard_number)
            )
            if not source.members:
                raise FalconQError("shard_unavailable", f"{source.name} is lost")
            try:
                await check_move(local, self._peers, families, own)
            except FalconQError as error:
                raise _FinalError(error.message) if error.code.code == "precondition_failed" else error from None
            member = source.members[next(self._turns) % len(source.members)]
            with self._peers.visit(source.name, source.cluster_id, [member.shard_address]) as pool:
                await self._copy(families, source, pool, attempts)
        if self._is_complete(families):
            await self._end(self._fences(families), is_complete=True)
        if local.directory.home_of(families[0]) != local.state.shard_number:
            raise refused("the fence was lifted before the homes were switched")

    async def _copy(self, families: Families, source: Shard, pool: Pool, attempts: _Attempts) -> None:
        local, attempt = self._local, secrets.token_bytes(ATTEMPT_BYTES)
        fence_position = 0

        async def fetch(sequence: int) -> Rows:
            position = max(fence_position, local.position)
            target, version = local.state.shard_number, local.state.cluster.version
            call = GetRows(
                families=families, attempt=attempt, sequence=sequence, target=target, version=version, position=position
            )
            rows = await _retried(lambda: pool.call(call, Rows, CALL_MS), once=not sequence)
            if rows.now_ms and (behind_ms := local.raft.log_time_ms() - rows.now_ms) > BEHIND_MS_MAX:
                raise _FinalError(
                    f"the clock of {local.name} is {behind_ms // 1000} s ahead of the source's; {_SET_CLOCKS}"
                )
            return rows

        rows = await fetch(0)
        attempts.copy_count += 1
        while rows.finish is None:
            if any(local.directory.target_of(each) != local.state.shard_number for each in families):
                raise refused("the move was aborted, or another one came after it")
            if rows.sent_bytes > SMALL_COPY_BYTES and not fence_position and local.spare_bytes() < 0:
                text = f"{local.name} had no room to spare after {rows.sent_bytes / 1e6:,.0f} MB"
                raise _FinalError(f"{text}; a copy leaves twice disk_low_bytes free, so enlarge its disks")
            attempts.copied_bytes, attempts.total_bytes = rows.sent_bytes, rows.total_bytes
            following = rows.page.sequence + 1
            if not fence_position:
                await self._let_store_merge()
            if not rows.is_caught_up:
                fetching = asyncio.ensure_future(fetch(following))
                try:
                    await self._store(rows.page)
                    rows = await fetching
                finally:
                    fetching.cancel()
                    await asyncio.gather(fetching, return_exceptions=True)
                continue
            if fence_position:
                raise refused("the fence was lifted before the copy was complete")
            await self._store(rows.page)
            fence = Fence(families=families, source=source.number, target=local.state.shard_number)
            fence_position = await self._peers.call(self._peers.first(), fence, int)
            rows = await fetch(following)
        await self._store(rows.page)
        await local.reach(fence_position, local.deadline_ms())
        await self._store(rows.finish)
        while local.state.staged:
            await self._store(rows.finish)

    async def _let_store_merge(self) -> None:
        """Waits briefly while the store is busy.

        A store that falls behind delays every command of the shard, and so would prolong the families' pause.
        """
        local = self._local
        until_ms = local.clock.monotonic_ms() + BUSY_WAIT_MS
        while local.raft.is_store_busy and local.clock.monotonic_ms() < until_ms:
            await local.rest(LOOK_MS)

    async def _store(self, operation: ImportRows | FinishImport) -> None:
        local = self._local
        if not local.raft.is_leader:
            raise refused("another member leads now")
        if (ahead_ms := operation.log_time_ms - local.raft.log_time_ms()) > AHEAD_MS_MAX:
            raise _FinalError(
                f"the source's clock is {ahead_ms // 1000} s ahead of that of {local.name}; {_SET_CLOCKS}"
            )
        await _retried(lambda: local.commit(operation))

    async def _end(self, fences: tuple[Home, ...], *, is_complete: bool) -> None:
        local = self._local
        end = EndMove(fences=fences, is_complete=is_complete, position=local.position)
        position = await _retried(lambda: self._peers.call(self._peers.first(), end, int))
        if not await local.reach(position, local.deadline_ms()):
            raise FalconQError("not_ready", f"{local.name} is behind the directory")


async def _retried[T](step: Callable[[], Awaitable[T]], *, once: bool = False) -> T:
    """Retries an idempotent step, so that a brief delay does not discard a long copy."""
    for _ in range(0 if once else TRIES - 1):
        try:
            return await step()
        except FalconQError as error:
            if not error.code.is_retryable and error.code.code != "unknown_outcome":
                raise
        await asyncio.sleep(BACKOFF_MS / 1000)
    return await step()
