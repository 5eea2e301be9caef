"""Collects a producer's messages into batches and reports their results, without I/O.

Rules:
- Each message is reported exactly once, either as delivered or with its error.
- A batch is atomic and has one idempotency key, so it can be retried. A refused message is removed, and the rest is
  sent again.
- Batches are sent one at a time, in the order of their messages.
- Messages with unique keys form batches of their own, which are not atomic. A unique key is in each batch at most once,
  so that the retry of one message can't overwrite a later one.
"""

import inspect
import os
from asyncio import CancelledError
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, chain
from operator import attrgetter, itemgetter
from types import CoroutineType

from falconq_cluster.client.calls.building import Calls, new_key
from falconq_cluster.client.calls.messages import (
    NewMessage,
    encode_message,
    in_trace,
    publish_lines,
    publish_unique_lines,
)
from falconq_cluster.client.calls.values import key_text
from falconq_cluster.client.errors import BodyTooLarge, ProblemError, UnknownOutcome
from falconq_cluster.client.log import log
from falconq_cluster.client.tracing import trace_headers

COUNT_MAX = 1_000
"""The number of messages that an atomic batch may have."""
BYTES_MAX = 1024 * 1024

OnDelivery = Callable[[NewMessage, ProblemError | None], None]
Failures = dict[int, ProblemError]


Waiting = tuple[NewMessage, bytes]
"""A message that has not been reported yet, with its encoded line."""
Report = Callable[[Iterable[Waiting], ProblemError | None], None]
"""A function that reports the result of messages: the error that they share, or None if they were stored."""
_NEW, _LINE, _UNIQUE_KEY = itemgetter(0), itemgetter(1), attrgetter("unique_key")


class Collected:
    """The messages that have not been sent yet."""

    def __init__(self) -> None:
        self._waiting: list[Waiting] = []
        self.byte_count = 0
        self.fills_a_batch = False

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, new: NewMessage) -> None:
        """Raises: TypeError or ValueError if JSON cannot carry the message."""
        if trace := trace_headers():
            new = in_trace(new, trace)
        # A `msgspec.Raw` may have line breaks between its tokens, and they would end the line.
        line = encode_message(new).replace(b"\n", b" ")
        self._waiting.append((new, line))
        self.byte_count = byte_count = self.byte_count + len(line)
        self.fills_a_batch = byte_count >= BYTES_MAX or len(self._waiting) >= COUNT_MAX

    def take(self) -> list[Waiting]:
        """Removes and returns the next batch, which has at least one message."""
        totals = list(accumulate(map(len, map(_LINE, self._waiting[:COUNT_MAX]))))
        count = max(bisect_right(totals, BYTES_MAX), 1)
        batch = self._waiting[:count]
        del self._waiting[:count]
        self.byte_count -= totals[count - 1]
        self.fills_a_batch = len(self._waiting) >= COUNT_MAX or self.byte_count >= BYTES_MAX
        return batch


def deliver(topic: str, batch: Sequence[Waiting], report: Report, *, exactly_once: bool) -> Calls[None]:
    """Yields calls and receives their results, until every message has been reported.

    If the generator is closed early, as after Ctrl-C, it reports the remaining messages as `UnknownOutcome`.
    """
    todo = _requests(batch)
    while todo:
        part = todo.pop(0)
        lines = list(map(_LINE, part))
        stored: set[int] = set()
        result: Failures | ProblemError
        try:
            if part[0][0].unique_key is None:
                result = yield publish_lines(topic, b"\n".join(lines), key=new_key() if exactly_once else None)
            else:
                result = yield publish_unique_lines(topic, lines, stored)
        except ProblemError as error:
            result = error
        except GeneratorExit:
            interrupted = UnknownOutcome("the producer was interrupted while it sent the message")
            report(chain(part, *todo), interrupted)
            raise
        if isinstance(result, ProblemError):
            refused = result.details.get("place")
            if isinstance(refused, int) and refused < len(part):
                report([part.pop(refused)], result)
                todo[:0] = [part] if part else []
                continue
            if isinstance(result, BodyTooLarge) and len(part) > 1:
                half = len(part) // 2
                todo[:0] = [part[:half], part[half:]]
                continue
            result = dict.fromkeys(range(len(part)), result)
        for index in stored:
            result.pop(index, None)
        if not result:
            report(part, None)
        for index, each in enumerate(part) if result else ():
            report([each], result.get(index))


def _requests(batch: Sequence[Waiting]) -> list[list[Waiting]]:
    """Divides a batch, in its order, into parts that have either no unique keys or only distinct ones."""
    if list(map(_UNIQUE_KEY, map(_NEW, batch))).count(None) == len(batch):
        return [list(batch)]
    parts: list[list[Waiting]] = []
    keys: set[str | None] = set()
    for each in batch:
        key = key_text(each[0].unique_key)
        if not parts or (key is None) != (None in keys) or (key is not None and key in keys):
            parts.append([])
            keys.clear()
        parts[-1].append(each)
        keys.add(key)
    return parts


class Reports:
    """Passes results to `on_delivery`. Without it, errors are logged, and kept until `check` raises them."""

    def __init__(self, topic: str, on_delivery: OnDelivery | None) -> None:
        if inspect.iscoroutinefunction(on_delivery):
            raise TypeError("on_delivery is called and not awaited, so it must not be an async function")
        self.topic = topic
        self._on_delivery: Callable[[NewMessage, ProblemError | None], object] | None = on_delivery
        self._process_id = os.getpid()
        self.unreported_count = 0
        """The number of messages without a result yet. The producer raises it for each message that it accepts."""
        self._failed_count = 0
        self._first: ProblemError | None = None
        self._unlogged: list[ProblemError] = []

    def __call__(self, messages: Iterable[Waiting], error: ProblemError | None) -> None:
        for new, _ in messages:
            self.unreported_count -= 1
            if self._on_delivery is not None:
                try:
                    result: object = self._on_delivery(new, error)
                except Exception, CancelledError:
                    # The others must still be reported. Nothing is awaited here, so this task was not cancelled.
                    log.exception("a delivery callback failed")
                    continue
                if type(result) is not CoroutineType or inspect.getcoroutinestate(result) != inspect.CORO_CREATED:
                    continue
                result.close()
                self._on_delivery = None
                log.error("on_delivery returned a coroutine, which never runs. Errors are raised by flush() instead.")
            if error is not None:
                self._failed_count += 1
                self._first = self._first or error
                self._unlogged.append(error)

    def log_batch(self) -> None:
        """Logs the errors of the batch that has just ended, because the program may never call `flush`."""
        errors, self._unlogged = self._unlogged, []
        if errors:
            counted = _counted(len(errors))
            log.error("%s not delivered to topic %s; first error: %s", counted, self.topic, errors[0].message)

    def log_waiting(self) -> None:
        """Explains why the end of the program takes long."""
        if count := self.unreported_count:
            log.warning("The program is ending, but still waits for %d of its messages to topic %s.", count, self.topic)

    @property
    def has_callback(self) -> bool:
        return self._on_delivery is not None

    @property
    def is_finished(self) -> bool:
        """Whether every message was stored, or its error has reached the program."""
        return not self.unreported_count and not self._failed_count

    def forget_inherited(self) -> bool:
        """Returns whether the process was forked since the last call, and then forgets the parent's messages."""
        if self._process_id == os.getpid():
            return False
        self._process_id, self._first, self._unlogged = os.getpid(), None, []
        self.unreported_count = self._failed_count = 0
        return True

    def check(self) -> None:
        """Raises the first error since the last check."""
        error, count = self._first, self._failed_count
        self._first, self._failed_count = None, 0
        if error is not None:
            text = f"{_counted(count)} not delivered; first error: {error.message}"
            summary = type(error)(text, code=error.code, details=error.details)
            summary._sender = error._sender  # noqa: SLF001 (an asynchronous producer sends in a task of its own)
            raise summary


def _counted(count: int) -> str:
    return "1 message was" if count == 1 else f"{count} messages were"


def is_failure(error: BaseException | None) -> bool:
    """Returns whether a `with` block has failed, so that a producer's error must not replace its exception.

    A block that is left by `sys.exit(0)`, or because its generator is closed, has not failed.
    """
    if isinstance(error, SystemExit):
        return error.code not in (None, 0)
    return error is not None and not isinstance(error, GeneratorExit)


def log_failures(failures: Sequence[BaseException]) -> None:
    """Logs the errors of producers that a closing client can't raise, because it raises another exception."""
    for failure in failures:
        log.error("A producer failed while its client was closed: %s", failure)
