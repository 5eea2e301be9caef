"""The message as a worker's handler gets it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import Context
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, NoReturn, TypedDict, TypeVar

import msgspec
from msgspec.structs import astuple, force_setattr, replace

from falconq_cluster.client.answers import Lease, Message
from falconq_cluster.client.calls.building import listed
from falconq_cluster.client.calls.messages import NewMessage, encode_message, in_trace, new_message
from falconq_cluster.client.calls.queues import Completion, Progress
from falconq_cluster.client.results import PROGRESS_BYTES_MAX, check_storable
from falconq_cluster.client.tracing import trace_headers

if TYPE_CHECKING:
    import typing_extensions

    # Type checkers read a plain `Job` as `Job[Any]`. Python itself knows such defaults only from 3.13 on.
    Body = typing_extensions.TypeVar("Body", default=Any)
else:
    Body = TypeVar("Body")


FORWARDS_MAX = 400


class Forward(NamedTuple):
    """The messages that are published together with a job's acknowledgement."""

    topic: str
    messages: list[Any]


class JobState(TypedDict, total=False):
    """What a worker and its handler have noted in a job's `__dict__`, which is cheaper to read than properties."""

    on_progress: OnProgress
    """A copy of the job lacks this."""
    raw: bytes
    """This is the cache of `Message.raw`."""
    forwarded: Forward
    encoded: list[bytes]
    """The forwarded messages as JSON."""
    failure: Exception
    result: Any
    completion: Completion
    context: Context
    """The context variables of the innermost layer that has failed."""
    is_cancelled: bool
    cancel_requested: bool


def _explained(name: str, advice: str) -> Any:
    def refuse(_: object) -> NoReturn:
        raise AttributeError(f"a worker settles its jobs itself, so they have no {name}(); {advice}")

    return property(refuse)


class Job(Message, Generic[Body], frozen=True):
    """A message that a worker hands to its handler. In a `Job[Order]`, `message` is an `Order`."""

    message: Body
    """The JSON value that was published, or an instance of the worker's `message_type`."""

    if TYPE_CHECKING:
        lease: Lease = msgspec.field(default=Lease("", ""))
    else:
        ack = _explained("ack", "return from the handler")
        nack = _explained("nack", "raise an exception, such as RetryLater")
        reject = _explained("reject", "raise RejectMessage")
        release = _explained("release", "raise Postpone")
        extend = _explained("extend", "the lease lasts as long as the handler runs")

    def forward(self, to: str, messages: Sequence[Any], *, keep_key: bool = False, keep_priority: bool = False) -> None:
        """Has the worker publish values or `NewMessage`s to the topic `to`, atomically with this job's ack.

        Nothing is sent until the handler returns, so this is not awaited. If the handler raises, nothing is published.
        A job can forward up to 400 messages, all to one topic. With `keep_key` and `keep_priority`, those that have
        no partition key or priority of their own get this job's. The target must then have that level.
        If the target has no room or the cluster is down, the job waits, and its try does not fail.
        """
        _refuse_copy(self, "forward")
        given = listed(messages, "messages", of_messages=True)
        before = self.forwarded or Forward(to, [])
        if before.topic != to:
            raise ValueError(f"job {self.id} is already forwarded to {before.topic!r}, and can have only one target")
        if len(before.messages) + len(given) > FORWARDS_MAX:
            raise ValueError(
                f"a job can forward at most {FORWARDS_MAX} messages; forward jobs that each forward a part"
            )

        def kept(new: NewMessage) -> NewMessage:
            if new.unique_key is not None:
                raise ValueError("a forwarded message can't have a unique_key; publish it with the client instead")
            if keep_key and new.partition_key is None and new.partition is None:
                new = replace(new, partition_key=self.partition_key)
            return replace(new, priority=self.priority) if keep_priority and new.priority is None else new

        # Encoding them now raises in the handler, and keeps later changes of the values out.
        encoded = [encode_message(in_trace(kept(new_message(each)), trace_headers())) for each in given]
        if given:
            self.__dict__["forwarded"] = Forward(to, before.messages + given)
            self.__dict__.setdefault("encoded", []).extend(encoded)

    if TYPE_CHECKING:

        @property
        def __dict__(self) -> JobState: ...  # type: ignore[override]

    def fail(self, error: Exception) -> None:
        """Gives this job the outcome that raising `error` would, so that a batch handler can go on with the others."""
        if not isinstance(error, Exception):
            raise TypeError(f"fail takes an exception, such as RejectMessage(reason), not {type(error).__name__}")
        _refuse_copy(self, "fail")
        self.__dict__["failure"] = error

    def set_result(self, result: Any) -> None:
        """Gives this job the result that returning it would, as a batch handler must. It counts only after success."""
        _refuse_copy(self, "set_result")
        self.__dict__["result"] = result
        if self.keeps_outcome:  # Encoding it now keeps later changes of the value out.
            try:
                completion = Completion(self.lease.id, result)
            except SystemExit:  # It would fail the delivery, although the work is done.
                completion = Completion(self.lease.id, result_error="encoding the result has raised SystemExit")
            self.__dict__["completion"] = completion

    def set_progress(self, value: Any) -> None:
        """Reports how far the job is, as JSON of up to 1 KiB. Lookups show it, and the next try has it as `progress`.

        This never blocks, and is not awaited. The worker sends the latest value once a second, and before the outcome.
        Raises: TypeError or ValueError if JSON can't hold the value, or if it is too large.
        """
        _refuse_copy(self, "set_progress")
        try:
            progress = Progress(self.lease.id, value)
            check_storable(bytes(progress.progress), PROGRESS_BYTES_MAX, what="progress")
        except RecursionError:
            raise ValueError("the progress contains itself, or is nested too deeply") from None
        force_setattr(self, "progress", value)
        self.__dict__["on_progress"](self, progress)

    @property
    def is_cancelled(self) -> bool:
        """Whether the handler should end now, as by raising `Cancelled`. An `async` handler is also cancelled.

        After `cancel_jobs`, a handler that returns still succeeds. After its time limit, a stop's `stop_s` or the loss
        of its lease, what it returns or raises is ignored.
        """
        return self.__dict__.get("is_cancelled", False)

    @property
    def cancel_requested(self) -> bool:
        """Whether `cancel_jobs` is why it `is_cancelled`. Only then does no other try follow, so clean up only then."""
        return self.__dict__.get("cancel_requested", False)

    @property
    def result(self) -> Any:
        """What the handler has passed to `set_result`, or None."""
        return self.__dict__.get("result")

    @property
    def failure(self) -> Exception | None:
        """What the handler has passed to `fail`, or None."""
        return self.__dict__.get("failure")

    @property
    def forwarded(self) -> Forward | None:
        """What the handler has passed to `forward`, as `(topic, messages)`, or None."""
        return self.__dict__.get("forwarded")


OnProgress = Callable[[Job, Progress], None]
"""Takes what a handler reports, in the handler's thread."""
Work = Any
"""The argument of one call of the handler: a job, or a list of jobs for a batch handler."""


def jobs_of(work: Work) -> Sequence[Job]:
    return work if type(work) is list else (work,)


def job_of(message: Message, on_progress: OnProgress) -> Job:
    """Returns a pulled message as a job."""
    job: Job = Job(*astuple(message))
    vars(job).update(vars(message), on_progress=on_progress)
    return job


def needs_only_ack(job: Job) -> bool:
    """Returns whether a plain acknowledgement settles this job, whose handler has returned."""
    state = job.__dict__
    return not (job.keeps_outcome or "forwarded" in state or "failure" in state)


def encoded_forward(job: Job) -> bytes:
    """Returns the JSON array of the forwarded messages, as they were when the handler passed them."""
    return b"[%b]" % b",".join(job.__dict__["encoded"])


def _refuse_copy(job: Job, method: str) -> None:
    if "on_progress" not in job.__dict__:
        raise TypeError(f"job {job.id} is a copy, which no worker knows; call {method} on the original")
