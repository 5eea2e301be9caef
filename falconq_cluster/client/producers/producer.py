"""The blocking producer, which sends its batches in the caller's thread.

Rules:
- `publish` returns at once, unless the collected messages fill a batch or have waited long enough to be sent.
- After a fork, only the parent sends the messages that were collected before it.
- Closing the client flushes the producer. A producer that is dropped with messages logs a warning.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable
from types import TracebackType
from typing import Any, Self, Unpack

from falconq_cluster.client.calls.messages import Beside, NewMessage, new_message
from falconq_cluster.client.connections.driving import drive
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.producers.accumulator import Collected, Failures, OnDelivery, Reports, deliver

Ask = Callable[[Call[Failures]], Failures]


class Producer:
    """Publishes to one topic from one thread. `with` sends the remaining messages at the end."""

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
        self._sender = Sender(ask, topic, reports, {} if unfinished is None else unfinished, exactly_once=exactly_once)
        self._linger_s = linger_ms / 1000
        weakref.finalize(self, reports.warn_if_unfinished)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._sender.finish(raises=error is None)

    def publish(self, message: Any, **beside: Unpack[Beside]) -> None:
        """Collects a message, with the same options as `Client.publish`. Its result is reported later."""
        self._sender.add(new_message(message, **beside))
        self._sender.send_if_due(self._linger_s)

    def send_if_due(self) -> None:
        """Sends the collected messages if they fill a batch or have waited for `linger_ms`."""
        self._sender.send_if_due(self._linger_s)

    def flush(self) -> None:
        """Sends all collected messages. Raises: ProblemError if one failed and there is no `on_delivery`."""
        self._sender.finish(raises=True)


class Sender:
    """A producer's messages. The client keeps this object, so the messages outlive a producer that is dropped."""

    def __init__(
        self, ask: Ask, topic: str, reports: Reports, unfinished: dict[Sender, None], *, exactly_once: bool
    ) -> None:
        self._ask = ask
        self._topic = topic
        self._reports = reports
        self._unfinished = unfinished
        self._exactly_once = exactly_once
        self._collected = Collected()
        self._since = 0.0
        self._lock = threading.RLock()
        """Another thread may close the client. A callback may publish, and so enter the lock again."""

    def add(self, new: NewMessage) -> None:
        self._drop_inherited()
        with self._lock:
            if not self._collected:
                self._since = time.monotonic()
            self._collected.add(new)
            self._reports.unreported_count += 1
            self._unfinished[self] = None

    def send_if_due(self, linger_s: float) -> None:
        if self._collected and (self._collected.fills_a_batch or time.monotonic() - self._since >= linger_s):
            self._drop_inherited()
            with self._lock:
                self._send()
                if self._reports.is_finished:
                    self._unfinished.pop(self, None)

    def finish(self, *, raises: bool) -> None:
        """Sends all messages. If that is interrupted, as by Ctrl-C, closing the client does not begin it again."""
        self._drop_inherited()
        with self._lock:
            try:
                self._send()
            finally:
                self._unfinished.pop(self, None)
            if raises:
                self._reports.check()

    def _send(self) -> None:
        while self._collected:
            calls = deliver(self._topic, self._collected.take(), self._reports, exactly_once=self._exactly_once)
            drive(calls, self._ask)

    def _drop_inherited(self) -> None:
        if self._reports.forget_inherited():
            self._collected, self._lock = Collected(), threading.RLock()
