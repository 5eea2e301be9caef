"""The producer for asyncio.

Rules:
- `publish` waits while the messages that have no result yet fill `memory_bytes_max`.
- One task sends the batches. It runs only while there are messages to send.
- Closing the client flushes the producer. So does the end of `asyncio.run`, which cancels the task and waits for it:
  the task then sends the remaining messages at once, and ends only at a second cancellation.
- What the program has not learned by its end is reported then (`exiting.py`).
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import TracebackType
from typing import Any, Self, Unpack

from falconq_cluster.client.calls.messages import Beside, NewMessage, new_message
from falconq_cluster.client.connections.driving import drive_async
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.producers.accumulator import Collected, Failures, OnDelivery, Reports, deliver, is_failure
from falconq_cluster.client.producers.exiting import QUIET_WAIT_S, this_exit
from falconq_cluster.common.children import is_child

Ask = Callable[[Call[Failures]], Awaitable[Failures]]


class AsyncProducer:
    """Publishes to one topic. `async with` waits for the remaining messages at the end."""

    def __init__(
        self,
        ask: Ask,
        topic: str,
        *,
        linger_ms: int,
        memory_bytes_max: int,
        on_delivery: OnDelivery | None,
        exactly_once: bool,
        unfinished: dict[AsyncProducer, asyncio.AbstractEventLoop] | None = None,
    ) -> None:
        """`unfinished` has the producers that the client must flush when it closes, each with its event loop.

        This producer is in it while it has messages or errors to report.
        """
        self._ask = ask
        self._topic = topic
        self._linger_s = linger_ms / 1000
        self._bytes_max = memory_bytes_max
        self._exactly_once = exactly_once
        self._reports = Reports(topic, on_delivery)
        self._unfinished = {} if unfinished is None else unfinished
        self._was_cancelled = False
        self._is_in_block = False
        self._collected = Collected()
        self._sent_bytes = 0
        self._published_count = 0
        self._done_count = 0
        self._sending: asyncio.Task[None] | None = None
        self._defect: Exception | None = None
        self._is_urgent = asyncio.Event()
        """This is set when the next batch must be sent without lingering."""
        self._has_moved = asyncio.Event()
        """This is set when a batch has been reported."""

    async def __aenter__(self) -> Self:
        self._is_in_block = True
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._is_in_block = False
        if is_failure(error):
            await self._finish()
            self._forget()
        else:
            await self.flush()

    async def publish(self, message: Any, **beside: Unpack[Beside]) -> None:
        """Collects a message, with the same options as `Client.publish`. Its result is reported later."""
        collected = self._collected
        while collected.byte_count + self._sent_bytes >= self._bytes_max:
            await self._next_batch()
        is_value = not isinstance(message, NewMessage)
        collected.add(NewMessage(message, **beside) if is_value else new_message(message, **beside))
        self._published_count += 1
        self._reports.unreported_count += 1
        if collected.fills_a_batch:
            self._is_urgent.set()
        if self._sending is None:
            self._sending = asyncio.create_task(self._send())
            self._sending.add_done_callback(self._sending_ended)
            self._unfinished[self] = self._sending.get_loop()
            this_exit().unfinished[self._flush_at_exit] = self._reports
        if not self._is_in_block and is_child():
            await self.flush()

    async def flush(self) -> None:
        """Waits for all collected messages. Raises: ProblemError if one failed and there is no `on_delivery`."""
        try:
            await self._finish()
            self._reports.check()
        finally:
            if self._reports.is_finished or self._defect is not None:
                self._forget()

    async def _finish(self) -> None:
        wanted_count = self._published_count
        while self._done_count < wanted_count:
            await self._next_batch()

    async def _next_batch(self) -> None:
        """Has the next batch sent at once, and waits until it has been reported."""
        if self._defect is not None:
            raise self._defect
        self._is_urgent.set()
        self._has_moved.clear()
        await self._has_moved.wait()

    async def _send(self) -> None:
        """Sends until nothing is left."""
        try:
            while self._collected:
                if not (self._collected.fills_a_batch or self._was_cancelled):
                    await self._linger()
                self._is_urgent.clear()
                collected_bytes = self._collected.byte_count
                batch = self._collected.take()
                self._sent_bytes = collected_bytes - self._collected.byte_count
                await drive_async(
                    deliver(self._topic, batch, self._reports, exactly_once=self._exactly_once), self._ask_to_the_end
                )
                self._reports.log_batch()
                self._sent_bytes = 0
                self._done_count += len(batch)
                self._has_moved.set()
        except Exception as error:  # noqa: BLE001 (the top of a task: the next publish or flush raises it)
            self._defect = error
        finally:
            self._reports.log_batch()
            self._sending, self._was_cancelled = None, False
            self._has_moved.set()

    def _sending_ended(self, task: asyncio.Task[None]) -> None:
        """Cleans up after the sending task, which runs none of its own code if it is cancelled before it starts."""
        if task.cancelled():
            self._defect = RuntimeError("the producer's task was cancelled; unreported messages may not be stored")
            self._has_moved.set()
            self._unfinished.pop(self, None)
        elif self._reports.is_finished:
            self._forget()

    def _forget(self) -> None:
        """Spares the client and the program's end another flush."""
        self._unfinished.pop(self, None)
        this_exit().unfinished.pop(self._flush_at_exit, None)

    def _flush_at_exit(self) -> None:
        """Raises: the error of a failed message, or RuntimeError if the event loop can't send the remaining ones."""
        loop = None if self._sending is None else self._sending.get_loop()
        if loop is not None and loop.is_running():  # It runs in a daemon thread.
            asyncio.run_coroutine_threadsafe(self.flush(), loop).result()
        self._reports.check()
        if count := self._reports.unreported_count:
            raise RuntimeError(f"its event loop has stopped, and {count} of its messages may not be stored")

    async def _ask_to_the_end(self, call: Call[Failures]) -> Failures:
        """Repeats a call that the first cancellation has interrupted, with the same idempotency key."""
        try:
            return await self._ask(call)
        except asyncio.CancelledError:
            if self._was_cancelled:
                raise
            self._outlast_cancellation()
        return await self._ask(call)

    async def _linger(self) -> None:
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._linger_s):
                    await self._is_urgent.wait()
        except asyncio.CancelledError:
            self._outlast_cancellation()

    def _outlast_cancellation(self) -> None:
        assert self._sending is not None
        self._sending.uncancel()
        self._was_cancelled = True
        notice = self._sending.get_loop().call_later(QUIET_WAIT_S, self._reports.log_waiting)
        self._sending.add_done_callback(lambda _: notice.cancel())
