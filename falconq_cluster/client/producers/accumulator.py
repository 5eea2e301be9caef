"""Batches of a producer: what is collected, when it is full, and what becomes of it, without I/O.

Rules:
- Each message is reported once: as delivered, or with the error that it met.
- A batch is appended whole, under one key, so that it can be repeated; a message that is refused is taken out of it.
- Batches are sent in the order of their messages, one at a time.
"""

from __future__ import annotations

import logging
from asyncio import CancelledError
from collections.abc import Callable, Generator, Sequence

import msgspec

from falconq_cluster.client.calls.building import new_key
from falconq_cluster.client.calls.messages import NewMessage, publish_lines
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import BodyTooLarge, ProblemError
from falconq_cluster.client.tracing import trace_headers

log = logging.getLogger("falconq.client")

COUNT_MAX = 1_000
"""Messages that a node appends whole."""
BYTES_MAX = 1024 * 1024

OnDelivery = Callable[[NewMessage, ProblemError | None], None]
Failures = dict[int, ProblemError]


class Waiting(msgspec.Struct, frozen=True):
    """A message on its way."""

    new: NewMessage
    line: bytes


class Collected:
    """Messages that were published and not sent yet."""

    def __init__(self) -> None:
        self._waiting: list[Waiting] = []
        self.byte_count = 0

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def fills_a_batch(self) -> bool:
        return len(self._waiting) >= COUNT_MAX or self.byte_count >= BYTES_MAX

    def add(self, new: NewMessage) -> None:
        """Raises: TypeError if the message is no JSON."""
        if trace := trace_headers():
            new = msgspec.structs.replace(new, headers={**trace, **(new.headers or {})})
        line = msgspec.json.encode(new)
        self._waiting.append(Waiting(new, line))
        self.byte_count += len(line)

    def take(self) -> list[Waiting]:
        """The next batch; one message always fits."""
        count = taken_bytes = 0
        for each in self._waiting[:COUNT_MAX]:
            if count and taken_bytes + len(each.line) > BYTES_MAX:
                break
            count, taken_bytes = count + 1, taken_bytes + len(each.line)
        batch, self._waiting = self._waiting[:count], self._waiting[count:]
        self.byte_count -= taken_bytes
        return batch


def deliver(
    topic: str, batch: Sequence[Waiting], report: OnDelivery, *, exactly_once: bool
) -> Generator[Call[Failures], Failures | ProblemError, None]:
    """Yields calls and takes their results, until each message was reported."""
    todo = [list(batch)]
    while todo:
        part = todo.pop(0)
        lines = b"\n".join(each.line for each in part)
        result = yield publish_lines(topic, lines, key=new_key() if exactly_once else None)
        if isinstance(result, ProblemError):
            place = result.details.get("place")
            if isinstance(place, int) and place < len(part):
                report(part.pop(place).new, result)
                todo[:0] = [part] if part else []
                continue
            if isinstance(result, BodyTooLarge) and len(part) > 1:
                half = len(part) // 2
                todo[:0] = [part[:half], part[half:]]
                continue
            result = dict.fromkeys(range(len(part)), result)
        for number, each in enumerate(part):
            report(each.new, result.get(number))


class Reports:
    """Passes on what became of messages; errors that nobody is told are kept until `check`."""

    def __init__(self, on_delivery: OnDelivery | None) -> None:
        self._on_delivery = on_delivery
        self._failed_count = 0
        self._first: ProblemError | None = None

    def __call__(self, new: NewMessage, error: ProblemError | None) -> None:
        if self._on_delivery is not None:
            try:
                self._on_delivery(new, error)
            except (Exception, CancelledError):
                # The other messages have to go on. Nothing is awaited here, so a cancellation is not this task's.
                log.exception("a delivery callback failed")
        elif error is not None:
            self._failed_count += 1
            self._first = self._first or error

    def check(self) -> None:
        """Raises the first error since the last check."""
        error, count = self._first, self._failed_count
        self._first, self._failed_count = None, 0
        if error is not None:
            text = f"{count} messages were not delivered; the first one: {error.message}"
            raise type(error)(text, code=error.code, details=error.details)
