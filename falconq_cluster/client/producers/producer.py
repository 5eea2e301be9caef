"""The blocking producer.

Rules:
- `publish` returns at once, unless the collected messages fill a batch or have waited long enough to be sent.
- If no further call comes, a timer sends them. Its thread runs only while there are messages.
- `on_delivery` never runs in the timer's thread. The producer's next call reports what the timer has sent.
- After a fork, only the parent sends the messages that were collected before it.
- Closing the client flushes the producer, and so does the end of the program (`exiting.py`).
"""

import contextvars
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any, Self, Unpack

from falconq_cluster.client.calls.messages import Beside, NewMessage, new_message
from falconq_cluster.client.connections.driving import drive
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import ProblemError
from falconq_cluster.client.producers.accumulator import (
    Collected,
    Failures,
    OnDelivery,
    Report,
    Reports,
    Waiting,
    deliver,
    is_failure,
)
from falconq_cluster.client.producers.exiting import this_exit
from falconq_cluster.client.reserve import sending_thread
from falconq_cluster.common.children import is_child

Ask = Callable[[Call[Failures]], Failures]


class Producer:
    """Publishes to one topic from one thread. `with` sends the remaining messages at the end.

    `publish` waits while a batch is being sent. Each batch that fails is logged at once, and the next flush raises the
    first error. A block that fails with an exception of its own keeps that exception, but `sys.exit(0)` does not hide a
    producer's error.

    To get the outcome of each message instead, pass a callback `on_delivery(message, error)`, whose `error` is None if
    the message is stored. It is called in your thread, during a later `publish` or flush.

    The normal end of the program flushes too, and its exit code is 120 if a message has failed by then. A signal that
    kills the program, such as an unhandled SIGTERM, flushes nothing.

    In a child process of `multiprocessing`, a pool or a fork, use the producer in a `with` block to get batches.
    Outside one, each `publish` flushes and raises its own error, because the end of such a process can't report it.

    With `exactly_once=False`, it puts less load on the nodes, but a message may then be stored twice after a failure.
    The producer of an `AsyncClient` waits once the messages that are not stored yet take `memory_bytes_max` (32 MiB).
    """

    def __init__(
        self,
        ask: Ask,
        topic: str,
        *,
        linger_ms: int,
        on_delivery: OnDelivery | None,
        exactly_once: bool,
        unfinished: dict[Sender, None] | None = None,
    ) -> None:
        """`unfinished` has the senders that the client must flush when it closes.

        This producer's `Sender` is in it while it has messages to send or errors to raise.
        """
        reports = Reports(topic, on_delivery)
        unfinished = {} if unfinished is None else unfinished
        self._sender = Sender(ask, topic, reports, unfinished, linger_s=linger_ms / 1000, exactly_once=exactly_once)

    def __enter__(self) -> Self:
        self._sender.set_in_block(is_in_block=True)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._sender.set_in_block(is_in_block=False)
        self._sender.finish(raises=not is_failure(error))

    def publish(self, message: Any, **beside: Unpack[Beside]) -> None:
        """Collects a message, with the same options as `Client.publish`. Its result is reported later."""
        self._sender.add(new_message(message, **beside))

    def send_if_due(self) -> None:
        """Sends the collected messages if they fill a batch or have waited for `linger_ms`, and reports results."""
        self._sender.send_if_due()

    def flush(self) -> None:
        """Sends all collected messages. Raises: ProblemError if one failed and there is no `on_delivery`."""
        self._sender.finish(raises=True)


class Sender:
    """A producer's messages. The client keeps this object, so the messages outlive a producer that is dropped."""

    def __init__(
        self,
        ask: Ask,
        topic: str,
        reports: Reports,
        unfinished: dict[Sender, None],
        *,
        linger_s: float,
        exactly_once: bool,
    ) -> None:
        self._ask = ask
        self._topic = topic
        self._reports = reports
        self._unfinished = unfinished
        self._linger_s = linger_s
        self._exactly_once = exactly_once
        self._begin_in_process()

    def _begin_in_process(self) -> None:
        self._collected = Collected()
        self._due_at = 0.0
        self._context = contextvars.Context()
        """The context of the first collected message, in which the timer sends, as that message's caller would."""
        self._timer: threading.Event | None = None
        """Setting this ends the timer that runs now."""
        self._timer_results: deque[tuple[list[Waiting], ProblemError | None]] = deque()
        self._defect: Exception | None = None
        """An error of the timer that is no message's result, such as a token that can't be read."""
        self._exit = this_exit()
        self._is_in_block = False
        self._lock = threading.RLock()
        """The timer sends, and another thread may close the client. A callback may publish, and so enter it again."""

    def set_in_block(self, *, is_in_block: bool) -> None:
        """Notes whether the end of a `with` block will flush in this process."""
        self._drop_inherited()
        self._is_in_block = is_in_block

    def add(self, new: NewMessage) -> None:
        """Collects the message, and sends what is due."""
        self._drop_inherited()
        with self._lock:
            is_first = not self._collected
            self._collected.add(new)
            self._reports.unreported_count += 1
            if is_first:
                self._due_at, self._context = time.monotonic() + self._linger_s, contextvars.copy_context()
                self._context.run(sending_thread.set, threading.get_ident())
            if self._timer is None:
                self._unfinished[self] = None
                self._exit.unfinished[self._flush] = self._reports
            if self._exit.is_over or (not self._is_in_block and is_child()):
                self._flush()
            elif self._timer is None or self._is_due():
                self.send_if_due()

    def send_if_due(self) -> None:
        self._drop_inherited()
        with self._lock:
            self._report_for_timer()
            if self._is_due():
                self._send(self._reports)
            if self._reports.is_finished:
                self._forget()
            elif self._collected and self._timer is None:
                self._start_timer()

    def finish(self, *, raises: bool) -> None:
        """Sends all messages. If that is interrupted, as by Ctrl-C, closing the client does not begin it again."""
        self._drop_inherited()
        try:
            self._lock.acquire()
        except BaseException:
            self._forget()
            raise
        try:
            self._report_for_timer()
            self._send(self._reports)
            if raises:
                self._reports.check()
        finally:
            self._forget()
            self._lock.release()

    def _flush(self) -> None:
        self.finish(raises=True)

    def _is_due(self) -> bool:
        return self._collected.fills_a_batch or time.monotonic() >= self._due_at

    def _send(self, report: Report) -> None:
        while self._collected:
            try:
                drive(deliver(self._topic, self._collected.take(), report, exactly_once=self._exactly_once), self._ask)
            finally:
                self._reports.log_batch()

    def _start_timer(self) -> None:
        stopped = threading.Event()
        try:
            threading.Thread(target=self._run_timer, args=(stopped,), name="falconq-producer", daemon=True).start()
        except RuntimeError:  # An interpreter that is exiting starts no thread.
            self._send(self._reports)
        else:
            self._timer = stopped

    def _run_timer(self, stopped: threading.Event) -> None:
        while not stopped.wait(min(self._due_at - time.monotonic(), threading.TIMEOUT_MAX)):
            with self._lock:
                if stopped.is_set():
                    return
                if self._collected and not self._is_due():
                    continue
                self._timer = None
                self._send_for_caller()
                return

    def _send_for_caller(self) -> None:
        try:
            self._context.run(self._send, self._keep_result if self._reports.has_callback else self._reports)
        except Exception as error:  # noqa: BLE001 (the top of a thread: the producer's next call raises it)
            self._defect = error
        else:
            if self._reports.is_finished:
                self._forget()

    def _keep_result(self, messages: Iterable[Waiting], error: ProblemError | None) -> None:
        self._timer_results.append((list(messages), error))

    def _report_for_timer(self) -> None:
        while self._timer_results:
            self._reports(*self._timer_results.popleft())
        self._reports.log_batch()
        defect, self._defect = self._defect, None
        if defect is not None:
            raise defect

    def _forget(self) -> None:
        """Ends the timer, and spares the client and the program's end another flush."""
        timer, self._timer = self._timer, None
        if timer is not None:
            timer.set()
        self._unfinished.pop(self, None)
        self._exit.unfinished.pop(self._flush, None)

    def _drop_inherited(self) -> None:
        if self._reports.forget_inherited():
            self._begin_in_process()
