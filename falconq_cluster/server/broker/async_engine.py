"""Makes the callbacks of `BrokerEngine` awaitable. Cancelling an `await` cancels the work that it began."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from falconq_cluster.common.errors import FalconQError, copied, detached
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.proposals.waiters import Cancellable, ProposalResult, accepted
from falconq_cluster.server.machine.commands.base import Done
from falconq_cluster.server.machine.commands.codec import ClientOperation


class AsyncEngine:
    """One node's engine on an event loop."""

    def __init__(self, engine: BrokerEngine, loop: asyncio.AbstractEventLoop) -> None:
        self._engine = engine
        self._loop = loop

    async def propose(self, operation: ClientOperation, deadline_ms: int) -> ProposalResult:
        """Proposes the operation and awaits its result. Raises: FalconQError (it was not accepted)."""
        return await self.result_of(lambda done: self._engine.submit(operation, deadline_ms=deadline_ms, done=done))

    async def apply(self, operation: ClientOperation, deadline_ms: int) -> int:
        """Proposes an operation whose result is `Done`, and returns its log index. Raises: FalconQError."""
        result = await self.propose(operation, deadline_ms)
        accepted(result, Done)
        return result.index

    async def propose_and_read[T](
        self, operation: ClientOperation, deadline_ms: int, read: Callable[[ProposalResult], T]
    ) -> T | FalconQError:
        """Proposes the operation, and calls `read` as soon as it is applied, before a later entry changes the state.

        An error of `read` is returned. Raises: FalconQError if the operation was not accepted.
        """

        def read_or_error(applied: ProposalResult) -> T | FalconQError:
            try:
                return read(applied)
            except FalconQError as error:
                return detached(error)

        submit = partial(self._engine.submit, operation, deadline_ms=deadline_ms)
        return await self.result_of(lambda done: submit(done=lambda applied: done(read_or_error(applied))))

    async def propose_all(
        self, operations: Sequence[ClientOperation], deadline_ms: int
    ) -> list[ProposalResult | FalconQError]:
        """Proposes the operations together, and returns their results.

        An operation that is not accepted gets its error as its result.
        """
        if not operations:
            return []
        results: dict[int, ProposalResult | FalconQError] = {}
        waiters: list[Cancellable] = []

        def begin(done: Callable[[None], None]) -> None:
            def note(number: int, result: ProposalResult | FalconQError) -> None:
                results[number] = result
                if len(results) == len(operations):
                    done(None)

            for number, operation in enumerate(operations):
                try:
                    waiters.append(self._engine.submit(operation, deadline_ms=deadline_ms, done=partial(note, number)))
                except FalconQError as error:
                    note(number, detached(error))

        try:
            await self.result_of(begin)
        except asyncio.CancelledError:
            for waiter in waiters:
                waiter.cancel()
            raise
        return [results[number] for number in range(len(operations))]

    async def rest(self, ms: int) -> None:
        """Pauses for `ms`; 0 lets other tasks run."""
        await asyncio.sleep(ms / 1000)

    async def result_of[T](self, begin: Callable[[Callable[[T], None]], Cancellable | None]) -> T:
        """Awaits the result that `begin` passes to its callback; cancelling this cancels what `begin` returned."""
        future: asyncio.Future[T] = self._loop.create_future()
        begun = begin(partial(_set_result, future))
        try:
            return await future
        except asyncio.CancelledError:
            if begun is not None:
                begun.cancel()
            raise

    async def confirm(self) -> None:
        """Returns once this node has applied all that is committed now. Raises: not_ready, no_leader, overloaded."""
        refusal: FalconQError | None = await self.result_of(self._engine.freshness.confirm)
        if refusal is not None:
            raise copied(refusal)

    async def confirm_unless_cut_off(self) -> None:
        """Works like `confirm`, for a read. Without a majority there may be no better node, so its own copy counts."""
        try:
            await self.confirm()
        except FalconQError:
            if (unfit := self._engine.raft.unfit) is None or not unfit.is_cut_off:
                raise

    async def refresh_briefly(self) -> bool:
        """Catches up like `confirm`, but for at most `fresh_wait_ms`, and returns whether it succeeded.

        Only `confirm` can prove that something does not exist.
        """
        refusal: FalconQError | None = await self.result_of(self._engine.freshness.try_briefly)
        return refusal is None

    async def latest[T](self, find: Callable[[], T | None]) -> T | None:
        """Briefly tries to catch up with the leader, and then returns the result of `find`.

        If catching up fails and `find` returns None, it waits for `confirm` and calls `find` again. Raises: as
        `confirm`.
        """
        if not await self.refresh_briefly() and find() is None:
            await self.confirm()
        return find()


def _set_result[T](future: asyncio.Future[T], result: T) -> None:
    if not future.done():
        future.set_result(result)
