"""The outcomes of handlers, grouped as one request settles them.

A message is acknowledged when its handler returns. When the handler raises, the topic's `retry` decides when the
message is redelivered.
"""

import signal
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import accumulate
from traceback import walk_tb

from falconq_cluster.client.calls.pulls import LEASES_MAX
from falconq_cluster.client.calls.settlements import (
    Completion,
    Groups,
    Nack,
    PauseScope,
    Postponement,
    Reject,
    after_refusal,
    checked_scope,
)
from falconq_cluster.client.calls.values import DELAY_MS_MAX, Duration, retry_after_s, seconds
from falconq_cluster.client.errors import NO_ROOM, BatchError, ProblemError
from falconq_cluster.client.log import log
from falconq_cluster.client.tracebacks import describe, traceback_of

REASON_CHARS_MAX = 1_024
REJECTS_MAX, NACKS_MAX = 100, 200
"""The most rejects and nacks in one request. More might not fit if their reasons or tracebacks are long."""
RESULTS_BYTES_MAX = 256 * 1024
"""The most bytes of results in one request, unless a single one is larger. A slow link sends this within a lease."""
_COUNTS_MAX = {
    "alone": LEASES_MAX,  # `alone` and `crash` come first, so that a lease in both goes into one request.
    "crash": NACKS_MAX,
    "ack": LEASES_MAX,
    "nack": NACKS_MAX,
    "reject": REJECTS_MAX,
    "release": LEASES_MAX,
    "postpone": LEASES_MAX,
    "complete": LEASES_MAX,
}
EXIT_REASON = (
    "the handler exited with code 0, so it is not known whether its work is done; let it return instead, for example "
    "by catching SystemExit, or by calling a Click command with standalone_mode=False"
)
NO_HEADER_S = 10.0
_HEADER_S_MIN = 1.0
"""The least delay taken from a `Retry-After` header. Its date may be past by our clock, which would mean no delay."""


class RejectMessage(Exception):
    """A handler raises this to move its message to the dead letters. The text is stored as the reason."""


class RetryLater(Exception):
    """A handler raises this to have its message redelivered after `delay_s`, which may be up to a year.

    The delivery counts as failed. With `raise RetryLater("1m") from error`, that error is reported. The delay may be
    a `Retry-After` header, as for `Postpone`.

    Raises: ValueError for a longer delay.
    """

    def __init__(self, delay_s: Duration | None) -> None:
        self.delay_s = _wait_s(delay_s)
        super().__init__(f"the message will be retried in {self.delay_s:g} s")


class Postpone(Exception):
    """A handler raises this to have its message redelivered after `delay_s`, which may be up to a year.

    The delivery does not count as failed, so no number of postponements makes a dead letter. The delay may be the text
    of a `Retry-After` header, which means ten seconds if it is None or unreadable. With `pause`, the other jobs of this
    `"key"` or of the whole `"consumer"` wait for as long. Lookups show the `reason`.

    Raises: ValueError for a longer delay.
    """

    def __init__(self, delay_s: Duration | None, *, pause: PauseScope | None = None, reason: str | None = None) -> None:
        self.delay_s, self.pause, self.reason = _wait_s(delay_s), checked_scope(pause), reason
        super().__init__(f"the message is postponed by {self.delay_s:g} s")


def _wait_s(delay: Duration | None) -> float:
    delay_s = _read_s(delay)
    if not delay_s * 1000 <= DELAY_MS_MAX:  # This also refuses NaN.
        raise ValueError(f"a job can be delayed by at most 365 days, not by {delay_s / 86_400:g} days")
    return delay_s


def _read_s(delay: Duration | None) -> float:
    if delay is None:
        return NO_HEADER_S
    if isinstance(delay, str) and (header_s := retry_after_s(delay)) is not None:
        return max(header_s, _HEADER_S_MIN)
    try:
        return seconds(delay)
    except ValueError:
        _warn_of_text(str(delay)[:100])
        return NO_HEADER_S


@lru_cache(maxsize=8)
def _warn_of_text(delay: str) -> None:
    log.warning("The delay %r is neither a duration nor a Retry-After, so the job waits %g s.", delay, NO_HEADER_S)


class Cancelled(Exception):
    """A handler raises this to end a job that `is_cancelled`. For any other job it is an ordinary failure."""


NO_ROOM_S = 1.0
_WRAPPERS_MAX = 32
CHOSEN_OUTCOMES = (RejectMessage, RetryLater, Postpone)
"""A handler raises these on purpose, so they are not logged as errors."""


class Failed(Exception):
    """The outcome of a failed delivery whose error is this text. Without `delay_s`, the topic's `retry` decides."""

    def __init__(self, text: str, *, delay_s: float | None = None, traceback: str | None = None) -> None:
        super().__init__(text)
        self.delay_s, self.traceback = delay_s, traceback


class Crashed(Failed):
    """The outcome of a job during which its process has ended."""

    def __init__(self, cause: Failed, *, is_alone: bool) -> None:
        super().__init__(str(cause), traceback=cause.traceback)
        self.is_alone = is_alone


class Rejected(RejectMessage):
    """The outcome of a message that a task library has rejected, with the traceback of the task's exception."""

    def __init__(self, text: str, traceback: str | None) -> None:
        super().__init__(text)
        self.traceback = traceback


class Exited(Rejected):
    """The outcome of a handler that has exited with code 0.

    A retry would repeat work that is probably done. It is no success either, because a library may exit half way.
    """

    def __init__(self, traceback: str | None = None) -> None:
        super().__init__(EXIT_REASON, traceback)


class Released(BaseException):
    """The outcome of a message that was not processed. Its redelivery does not count as a failure."""


class NoRoom(Postpone):
    """The outcome of a job whose publish or forward could not be stored in time. That is not the job's fault."""

    def __init__(self) -> None:
        super().__init__(NO_ROOM_S)


def is_clean_exit(error: BaseException | None) -> bool:
    """Returns whether a handler has exited with code 0. The application's handler of a signal may exit in its midst."""
    if not isinstance(error, SystemExit) or error.code not in (None, 0):
        return False
    of_signals = [getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()]
    return not any(frame.f_code in of_signals for frame, _ in walk_tb(error.__traceback__))


def as_failure(error: BaseException) -> Exception:
    """Turns an exit, a cancellation and their like into an exception that ends only its own job."""
    if isinstance(error, Exception):
        return error
    frames = traceback_of(error)
    failure = Exited(frames) if is_clean_exit(error) else RuntimeError(f"the handler ended with {describe(error)}")
    failure.__cause__ = error
    return failure


def refusal_for_room(error: BaseException, wrappers: tuple[int, ...] = ()) -> ProblemError | None:
    """Returns the refusal at a limit that has led to a handler's error, however that is wrapped, or else None.

    An outcome that the handler has chosen stands, and so does a group that contains any other failure.
    """
    if isinstance(error, ProblemError) and error.code.code in NO_ROOM:
        return error
    if isinstance(error, (*CHOSEN_OUTCOMES, Failed)) or id(error) in wrappers or len(wrappers) >= _WRAPPERS_MAX:
        return None
    found = [refusal_for_room(each, (*wrappers, id(error))) for each in _wrapped_by(error)]
    return found[0] if found and all(found) else None


def _wrapped_by(error: BaseException) -> Sequence[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return error.exceptions
    if isinstance(error, BatchError):
        return error.errors
    if error.__cause__ is not None:
        return [error.__cause__]
    if error.__suppress_context__ or (context := error.__context__) is None or context.__traceback__ is None:
        return []
    # A worker that was started in an `except` block passes that block's exception on as the context of all others.
    caught_in = context.__traceback__.tb_frame
    return [context] if any(frame is caught_in for frame, _ in walk_tb(error.__traceback__)) else []


def detached(error: Exception) -> Exception:
    """Returns the outcome of an exception in a form that refers to none of its frames."""
    if isinstance(error, RejectMessage):
        return Rejected(_text_of(error), error.traceback if isinstance(error, Rejected) else traceback_of(error))
    if isinstance(error, Postpone):
        return Postpone(error.delay_s, pause=error.pause, reason=error.reason)
    if refusal_for_room(error):
        return NoRoom()
    if isinstance(error, Failed):
        return Failed(str(error), delay_s=error.delay_s, traceback=error.traceback)
    cause, delay_s = (error.__cause__ or error, error.delay_s) if isinstance(error, RetryLater) else (error, None)
    return Failed(describe(cause), delay_s=delay_s, traceback=traceback_of(cause))


@dataclass(slots=True)
class Outcomes:
    """Leases that are waiting to be settled."""

    ack: list[str] = field(default_factory=list)
    nack: list[Nack] = field(default_factory=list)
    reject: list[Reject] = field(default_factory=list)
    release: list[str] = field(default_factory=list)
    postpone: list[Postponement] = field(default_factory=list)
    complete: list[Completion] = field(default_factory=list)
    alone: list[str] = field(default_factory=list)
    crash: list[Nack] = field(default_factory=list)
    """Only a supervisor fills `crash` and `alone`: the jobs whose process has died, and which of them ran alone."""
    parts: list[Outcomes] = field(default_factory=list)
    """The parts of a refused request, each of which gets a request of its own."""

    def __len__(self) -> int:
        failed_count = len(self.nack) + len(self.reject) + len(self.alone) + len(self.crash)
        returned_count = len(self.release) + len(self.postpone)
        return len(self.ack) + len(self.complete) + failed_count + returned_count + sum(map(len, self.parts))

    @property
    def groups(self) -> Groups:
        """The entries of the request for outcomes that `take` has returned."""
        return {name: getattr(self, name) for name in _COUNTS_MAX}

    @property
    def lease_ids(self) -> list[str]:
        """The leases of outcomes that `take` has returned."""
        others: tuple[Nack | Reject | Postponement | Completion, ...]
        others = (*self.nack, *self.reject, *self.postpone, *self.complete)
        return [*self.ack, *self.release, *(each.id for each in others)]

    @property
    def result_bytes(self) -> int:
        return sum(each.size for each in self.complete)

    def add(self, lease_id: str, error: BaseException | None) -> None:
        """Records how the handler ended; `error` is None if it returned.

        Reasons and past delays are made valid here, because one invalid value would fail the whole request.
        """
        if isinstance(error, Crashed):
            self.alone += [lease_id] * error.is_alone
            self.crash.append(Nack(lease_id, error=str(error), traceback=error.traceback))
            return
        if isinstance(error, Exception):
            error = detached(error)
        if error is None:
            self.ack.append(lease_id)
        elif isinstance(error, Rejected):
            reason = str(error)[:REASON_CHARS_MAX].encode(errors="replace").decode()
            self.reject.append(Reject(lease_id, reason or None, error.traceback))
        elif isinstance(error, Postpone):
            self.postpone.append(Postponement(lease_id, _delay_ms(error.delay_s), error.pause, error.reason))
        elif isinstance(error, Failed):
            delay_ms = None if error.delay_s is None else _delay_ms(error.delay_s)
            self.nack.append(Nack(lease_id, delay_ms, error=str(error), traceback=error.traceback))
        else:
            # A cancelled handler does not count as a failed delivery.
            self.release.append(lease_id)

    def extend(self, other: Outcomes) -> None:
        for name in _COUNTS_MAX:
            getattr(self, name).extend(getattr(other, name))

    def take(self) -> Outcomes:
        """Removes and returns as many outcomes as one request may settle."""
        if self.parts:
            return self.parts.pop()
        sizes = list(accumulate(each.size for each in self.complete[:LEASES_MAX]))
        counts_max = _COUNTS_MAX | {"complete": max(bisect_right(sizes, RESULTS_BYTES_MAX), 1)}
        taken = Outcomes()
        for name, most in counts_max.items():
            group = getattr(self, name)
            count = min(LEASES_MAX - len(taken), most)
            setattr(taken, name, group[:count])
            del group[:count]
        return taken

    def after_refusal(self, refusal: Exception) -> list[Outcomes]:
        """Returns what to send in place of a request that has failed, or nothing if smaller ones can't help."""
        parts = after_refusal(self.groups, refusal)
        return [Outcomes(**{name: list(group) for name, group in part.items()}) for part in parts]

    def take_acks(self, only: Sequence[str] | None = None, most: int = LEASES_MAX) -> list[str]:
        """Removes and returns the acks for one request. With `only`, it returns all of those or none."""
        if only is None:
            taken, self.ack = self.ack[:most], self.ack[most:]
            return taken
        wanted = set(only)
        if not wanted.issubset(self.ack):
            return []
        self.ack = [each for each in self.ack if each not in wanted]
        return list(only)


def _text_of(error: Exception) -> str:
    try:
        return str(error)
    except Exception:  # noqa: BLE001 (an application's subclass may have any `__str__`)
        return describe(error)


def _delay_ms(delay_s: float) -> int:
    return int(max(0, delay_s * 1000))
