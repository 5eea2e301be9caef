"""A producer without asyncio: many messages in few requests, sent in the caller's turn.

Rules:
- `publish` returns at once, or sends what was collected when that fills a batch or has waited long enough.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from types import TracebackType
from typing import Any, Self, Unpack

from falconq_cluster.client.calls.messages import Beside, NewMessage
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import ProblemError
from falconq_cluster.client.producers.accumulator import Collected, Failures, OnDelivery, Reports, deliver

Ask = Callable[[Call[Failures]], Failures]


class Producer:
    """Publishes to one topic, from one thread; `with` delivers the last messages at its end."""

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

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._send()
        if error is None:
            self._reports.check()

    def publish(self, message: Any, **beside: Unpack[Beside]) -> None:
        """Takes a message, with priority, key and headers as for `Client.publish`; its delivery is reported later."""
        if not self._collected:
            self._since = time.monotonic()
        self._collected.add(message if isinstance(message, NewMessage) else NewMessage(message, **beside))
        if self._collected.fills_a_batch or time.monotonic() - self._since >= self._linger_s:
            self._send()

    def flush(self) -> None:
        """Delivers all messages so far. Raises: ProblemError of one that failed unreported."""
        self._send()
        self._reports.check()

    def _send(self) -> None:
        while self._collected:
            steps = deliver(self._topic, self._collected.take(), self._reports, exactly_once=self._exactly_once)
            call = next(steps)
            while True:
                result: Failures | ProblemError
                try:
                    result = self._ask(call)
                except ProblemError as error:
                    result = error
                try:
                    call = steps.send(result)
                except StopIteration:
                    break
