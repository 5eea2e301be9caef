"""The blocking producer, which sends its batches in the caller's thread.

Rules:
- `publish` returns at once, unless the collected messages fill a batch or have waited long enough to be sent.
- After a fork, only the parent sends the messages that were collected before it.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import closing, suppress
from types import TracebackType
from typing import Any, Self, Unpack

from falconq_cluster.client.calls.messages import Beside, new_message
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import ProblemError
from falconq_cluster.client.producers.accumulator import Collected, Failures, OnDelivery, Reports, deliver

Ask = Callable[[Call[Failures]], Failures]


class Producer:
    """Publishes to one topic from one thread. `with` sends the remaining messages at the end."""

    def __init__(
        self, ask: Ask, topic: str, *, linger_ms: int, on_delivery: OnDelivery | None, exactly_once: bool
    ) -> None:
        self._ask = ask
        self._topic = topic
        self._linger_s = linger_ms / 1000
        self._exactly_once = exactly_once
        self._reports = Reports(on_delivery)
        self._collected = Collected()
        self._since = 0.0
        self._process_id = os.getpid()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._send()
        if error is None:
            self._reports.check()

    def publish(self, message: Any, **beside: Unpack[Beside]) -> None:
        """Collects a message, with the same options as `Client.publish`. Its result is reported later."""
        self._drop_inherited()
        if not self._collected:
            self._since = time.monotonic()
        self._collected.add(new_message(message, **beside))
        self.send_if_due()

    def send_if_due(self) -> None:
        """Sends the collected messages if they fill a batch or have waited for `linger_ms`."""
        if self._collected and (self._collected.fills_a_batch or time.monotonic() - self._since >= self._linger_s):
            self._send()

    def flush(self) -> None:
        """Sends all collected messages. Raises: ProblemError if one failed and there is no `on_delivery`."""
        self._send()
        self._reports.check()

    def _send(self) -> None:
        self._drop_inherited()
        while self._collected:
            batch = self._collected.take()
            steps = deliver(self._topic, batch, self._reports, exactly_once=self._exactly_once)
            with closing(steps), suppress(StopIteration):
                call = next(steps)
                while True:
                    result: Failures | ProblemError
                    try:
                        result = self._ask(call)
                    except ProblemError as error:
                        result = error
                    call = steps.send(result)

    def _drop_inherited(self) -> None:
        if self._process_id != os.getpid():
            self._process_id, self._collected = os.getpid(), Collected()
