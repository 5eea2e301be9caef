"""Batches of independent publishes: proposed in order, awaited together.

Rules:
- A batch is refused as a whole, before anything is proposed, when there is no room for it. Otherwise its room is
  reserved until it is proposed.
- A bounded number of its messages is outstanding at once, so that no loop iteration has to apply and answer all of a
  large batch.
- Cancelling the wait cancels the messages that have no sequence yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from falconq_cluster.broker.api.messages import Published
from falconq_cluster.broker.proposals.pipeline import Proposals
from falconq_cluster.broker.proposals.waiters import Outcome, Waiter
from falconq_cluster.broker.publishing import published
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.commands.append import Append, AppendMany
from falconq_cluster.machine.settings import TopicConfig

MESSAGES_PER_ITERATION = 50
"""Messages proposed in one loop iteration: they take 1 ms."""

ON_THE_WAY_MAX = 1_000
"""Messages of one batch that are proposed and not answered. Applying and answering them takes about 10 ms, if it
happens in one loop iteration."""

MessageT = TypeVar("MessageT")
Compose = Callable[[MessageT], Awaitable[tuple[Append | AppendMany, TopicConfig]]]
"""Returns the operation of a message, and the topic settings it was created with. Raises: FalconQError."""


class ProposedBatch:
    """A batch whose messages are being proposed or applied.

    One future answers the whole batch: a task and a future for each message would cost as much as the message.
    """

    def __init__(self, proposals: Proposals, count: int) -> None:
        self._proposals = proposals
        self._results: list[Published | FalconQError | None] = [None] * count
        self._waiters: list[Waiter] = []
        self._left_count = count
        self._answered_count = 0
        """Answered messages among those that were proposed."""
        self._has_room = asyncio.Event()
        self._done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def propose(self, messages: Sequence[MessageT], compose: Compose[MessageT], *, deadline_ms: int) -> None:
        """Proposes all messages in order. Raises: overloaded, not_ready; and then none is proposed."""
        outbox = self._proposals.outbox
        outbox.promise(len(messages))
        try:
            for place, message in enumerate(messages):
                try:
                    operation, config = await compose(message)
                    done = self._callback(place, config.levels)
                    waiter = self._proposals.submit(operation, deadline_ms=deadline_ms, done=done, is_promised=True)
                except FalconQError as error:
                    if error.code.code == "not_ready" and not self._waiters:
                        raise  # Each of the others would wait for the leader again.
                    self._finish(place, error)
                else:
                    self._waiters.append(waiter)
                if place % MESSAGES_PER_ITERATION == MESSAGES_PER_ITERATION - 1:
                    await asyncio.sleep(0)
                    await self._wait_for_room()
        except asyncio.CancelledError:
            self._cancel()
            raise
        finally:
            outbox.withdraw(len(messages) - len(self._waiters))

    async def _wait_for_room(self) -> None:
        """Waits until fewer are outstanding; that is bounded, since every operation is answered by its deadline."""
        while len(self._waiters) - self._answered_count >= ON_THE_WAY_MAX:
            self._has_room.clear()
            await self._has_room.wait()

    async def results(self) -> list[Published | FalconQError]:
        """The outcome of each message, in order."""
        try:
            if self._left_count:
                await self._done
        except asyncio.CancelledError:
            self._cancel()
            raise
        return [result for result in self._results if result is not None]

    def _callback(self, place: int, levels: Sequence[str]) -> Callable[[Outcome], None]:
        def take(outcome: Outcome) -> None:
            self._answered_count += 1
            self._has_room.set()
            try:
                self._finish(place, published(outcome, levels))
            except FalconQError as error:
                self._finish(place, error)

        return take

    def _finish(self, place: int, result: Published | FalconQError) -> None:
        self._results[place] = result
        self._left_count -= 1
        if not self._left_count and not self._done.done():
            self._done.set_result(None)

    def _cancel(self) -> None:
        for waiter in self._waiters:
            waiter.cancel()
