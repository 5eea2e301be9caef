"""Waits for a job's end with one long poll after the other, without I/O.

Rules:
- Each lookup is linearizable. A node that is behind could report a new job as unknown, or a job that was just retried
  as dead.
- An outage never ends a wait before its deadline, and says nothing about the job.
- `publish_and_wait` sends its job with a short first poll. That request fails as a publish does, and is never sent
  again with another idempotency key.
- A client's waits share a bounded number of connections. Those that get no long poll pause for half of the time that
  they have waited, so a quick job's result comes soon, and a slow job costs one lookup a second.
"""

import time
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from types import UnionType
from typing import Any, NamedTuple, Unpack

from msgspec.structs import force_setattr, replace

from falconq_cluster.client.calls import jobs
from falconq_cluster.client.calls.messages import Beside, NewMessage, new_message, publish_new
from falconq_cluster.client.calls.values import Duration, Key, seconds
from falconq_cluster.client.connections.exchange import Call, Pause
from falconq_cluster.client.errors import BadRequest, ConsumerNotFound, MessageNotFound, ProblemError, TopicNotFound
from falconq_cluster.client.job_info import (
    JobError,
    JobFailed,
    JobInfo,
    JobStep,
    JobSteps,
    JobUnknown,
    WaitTimeout,
    job_name,
    result_decoder,
)
from falconq_cluster.client.log import log

FIRST_WAIT_MS = 500
"""How long a publish waits for its job. It is short, since a wait outlasts an outage only once it has the job's id."""
POLL_MS = 10_000
"""The wait of one long poll."""
GRACE_S = 5.0
"""How long after the deadline the last response may arrive, so that even a wait with timeout 0 gets one."""
INTERVAL_S = 0.2
"""The least time between two requests, since a node that is stopping or busy may respond without waiting."""
LONG_POLLS_MAX, LOOKUPS_MAX = 100, 10
"""At most this many waits of one client have a long poll open, and this many others a lookup that returns at once."""
CROWDED_INTERVAL_S, TURN_S = 1.0, 0.05
"""The longest and the shortest pause of a wait that gets no long poll. One that gets no connection has the latter."""
NAMES_MAX = 5
"""The text of an error names at most this many consumers."""
ONE_CONSUMER = "to wait for one alone, pass consumer="
_UNKNOWN = (
    "it was published without keeping its outcome, that time is over, the outcome was deleted, or the id is wrong"
)


class Poll(NamedTuple):
    """Tells the client to send the call with this timeout."""

    call: Call[Any]
    timeout_s: float


type Polls[T] = Generator[Poll | Call[Any] | Pause, Any, T]
"""Yields what the client must do, and receives the results. A bare call is sent like any other of that client."""


class Connections:
    """Limits how many requests a client's `wait` calls have open. It has no lock, so any thread or loop can use it."""

    def __init__(self) -> None:
        self._free = {True: deque([None] * LONG_POLLS_MAX), False: deque([None] * LOOKUPS_MAX)}

    @contextmanager
    def take(self) -> Iterator[bool | None]:
        """Yields whether the request may be a long poll, or None if there may be no request now."""
        for is_long, free in self._free.items():
            try:
                free.pop()
            except IndexError:
                continue
            try:
                yield is_long
            finally:
                free.append(None)
            return
        yield None


class Waiting[T]:
    """The state of one call of `Client.wait`, whose result is a `T`."""

    _look_up: Callable[..., Call[Any]] = staticmethod(jobs.job)

    def __init__(
        self,
        topic: str,
        job_id: str | None,
        *,
        consumer: str | None,
        result_type: Any,
        timeout_s: Duration | None,
        partition_key: Key | None = None,
    ) -> None:
        self._topic, self._id = topic, job_id
        self._options = {"consumer": consumer, "result_type": result_type, "partition_key": partition_key}
        self._name = f"job {job_id} of topic {topic}"
        self._own_timeout_s = timeout_s
        self._poll_ms = POLL_MS
        self._next_at = 0.0
        self._last: JobInfo | None = None

    def polls(self, client_timeout_s: float, connections: Connections) -> Polls[T]:
        """Yields lookups and pauses, and returns the job once it has succeeded. Raises: JobError, ProblemError."""
        self.begin(client_timeout_s)
        try:
            return (yield from self._requests(client_timeout_s, connections))
        except JobError as error:
            error.job_id = self._id
            raise

    def _requests(self, client_timeout_s: float, connections: Connections) -> Polls[T]:
        job: T | None = None
        while job is None:
            yield Pause(max(self._next_at - time.monotonic(), 0.0))
            with connections.take() as is_long:
                if (poll := self.next_poll(client_timeout_s, is_long=is_long)) is None:
                    continue
                try:
                    response = yield poll
                except ProblemError as error:
                    response = error
            job = self.take(response)
        return job

    def begin(self, client_timeout_s: float) -> None:
        """Sets the deadline. Raises: ValueError."""
        timeout_s = client_timeout_s if self._own_timeout_s is None else seconds(self._own_timeout_s)
        if not timeout_s >= 0:
            raise ValueError(f"timeout_s must be at least 0, or math.inf for no limit, not {timeout_s}")
        self._began_at = time.monotonic()
        self._timeout_s, self._deadline = timeout_s, self._began_at + timeout_s

    def next_poll(self, request_timeout_s: float, *, is_long: bool | None = True) -> Poll | None:
        """Returns the next lookup to send, which is a long poll if `is_long`.

        If `is_long` is None, no connection is free, and this returns None. Raises: WaitTimeout.
        """
        now = time.monotonic()
        if is_long is None:
            if now > self._deadline + GRACE_S:
                text = f"{self._name} was not seen to end within {self._timeout_s:g} s: the client has too many waits"
                raise WaitTimeout(text, self._last)
            self._next_at = now + TURN_S
            return None
        crowded_s = min(max((now - self._began_at) / 2, TURN_S), CROWDED_INTERVAL_S)
        self._next_at = min(now + (INTERVAL_S if is_long else crowded_s), self._deadline)
        left_s = max(self._deadline - now, 0.0)
        wait_ms = min(left_s * 1000, self._poll_ms if is_long else 0)
        call = self._look_up(self._topic, self._id, **self._options, wait_ms=wait_ms)
        return Poll(call, min(left_s - wait_ms / 1000, request_timeout_s) + GRACE_S)

    def take(self, response: Any) -> Any:
        """Returns the job if it has succeeded, and None if the wait goes on. Raises: JobError, ProblemError."""
        if isinstance(response, ProblemError):
            self._refused(response)
            return None
        if response.status == "acked":
            return response
        name, job = self._at_fault(response)
        self._last = job
        if (error := _error_of_end(name, job)) is not None:
            raise error
        if time.monotonic() >= self._deadline:
            text = f"{name} is still {job.status} after {self._timeout_s:g} s{_last_failure(job)}{_awaited(job)}"
            raise WaitTimeout(text, job)
        return None

    def _at_fault(self, response: Any) -> tuple[str, JobInfo]:
        """Returns the name and the state of the job that keeps this response from being a success."""
        return self._name, response

    def _refused(self, error: ProblemError) -> None:
        if isinstance(error, MessageNotFound) and error.details.get("jobStatus") == "expired":
            raise JobFailed(f"{self._name} has expired", status="expired") from None
        if isinstance(error, MessageNotFound):
            raise JobUnknown(f"it is not known how {self._name} has ended; {_UNKNOWN}", self._last) from error
        if isinstance(error, TopicNotFound):
            raise JobUnknown(f"{self._name} is not known, because there is no such topic", self._last) from error
        if isinstance(error, BadRequest) and error.details.get("field") == "waitMs" and self._poll_ms:
            self._poll_ms //= 4  # The nodes allow only shorter waits.
            self._next_at = 0.0
            return
        is_early = isinstance(error, ConsumerNotFound)  # The first pull of a worker creates its consumer.
        if not error.code.is_retryable and not is_early:
            raise error
        if time.monotonic() >= self._deadline:
            text = f"{self._name} was not seen to end within {self._timeout_s:g} s: {error.message}"
            raise WaitTimeout(text, self._last) from error
        if not is_early:
            log.warning("The lookup of %s failed, and will be retried: %s", self._name, error)


class PublishingAndWaiting[T](Waiting[T]):
    """The state of one call of `publish_and_wait`. It learns its job's id from its first response."""

    def __init__(self, topic: str, new: NewMessage, idempotency_key: Key | None, **options: Any) -> None:
        super().__init__(topic, None, **options)
        self._new, self._idempotency_key = replace(new, keep_outcome=True), idempotency_key
        self._consumer, self._result_type = options["consumer"], options["result_type"]
        result_decoder(self._result_type)  # A type that can't be used is refused before the publish.

    def _requests(self, client_timeout_s: float, connections: Connections) -> Polls[T]:
        message, job = (self._topic, self._new, self._idempotency_key), None
        with connections.take() as is_long:
            if is_long:
                wait_ms = int(min(self._timeout_s * 1000, FIRST_WAIT_MS))
                call = jobs.publish_and_look_up(
                    *message, consumer=self._consumer, result_type=self._result_type, wait_ms=wait_ms
                )
                published, job = yield Poll(call, client_timeout_s)
        if not is_long:  # In a burst, ordinary publishes can share requests.
            published = yield publish_new(*message)
        self._id, self._name = published.id, f"job {published.id} of topic {self._topic}"
        succeeded: T | None = None if job is None else self.take(job)
        return succeeded or (yield from super()._requests(client_timeout_s, connections))


class WaitingForSteps[T](Waiting[T]):
    """The state of one call of `wait_for_steps`. If the succeeded steps don't fit one response, it reads all pages."""

    _look_up = staticmethod(jobs.steps)
    _steps: JobSteps | None = None
    _pages: list[JobStep] | None = None

    def __init__(self, topic: str, job_id: str | None, unique_key: Key | None, **options: Any) -> None:
        super().__init__(topic, job_id, **options)
        self._options["unique_key"] = unique_key
        if job_id is None:
            self._name = f"the job with that unique key in topic {topic}"

    def take(self, response: Any) -> Any:
        if isinstance(response, JobSteps):
            if response.status == "acked" and (response.following is not None or self._pages is not None):
                return self._take_page(response)
            self._pages, self._options["after"] = None, None
        try:
            return super().take(response)
        except JobError as error:
            error.steps = self._steps
            raise

    def _take_page(self, page: JobSteps) -> JobSteps | None:
        if self._pages is None:
            self._pages = []  # The first response is dropped, and the steps are read again by pages.
        else:
            self._pages += page.steps
        self._options["after"], self._next_at = page.following, 0.0
        if page.following is not None:
            return None
        latest: dict[int, int] = {}
        for at, step in enumerate(self._pages):
            latest[step.depth or 0] = at
            force_setattr(step, "parent", latest.get((step.depth or 0) - 1))
        return replace(page, steps=self._pages)

    def _at_fault(self, response: JobSteps) -> tuple[str, JobInfo]:
        self._steps, first = response, response.steps[0]
        step = next((each for each in response.steps if each.status == response.status), response.cause)
        if step is None:
            text = f"it is not known how {self._name} has ended, because it has more steps than job_steps_max"
            raise JobUnknown(text, first)
        return self._name if step is first else f"step {step.id} in topic {step.topic} of {self._name}", step


def wait[Result = Any](
    topic: str,
    job_id: str,
    *,
    timeout_s: Duration | None = None,
    consumer: str | None = None,
    result_type: type[Result] | UnionType | None = None,
    partition_key: Key | None = None,
) -> Waiting[JobInfo[Result]]:
    """Returns the job once it has succeeded. Its `result` is what the handler returned, as the `result_type`.

    Publish the job with `keep_outcome_ms`. The wait goes on through retries of the job and outages of the cluster,
    for `timeout_s`, which is the client's by default and may be `math.inf`. Without a `consumer`, it waits for all
    consumers of the topic. To wait also for the steps that the job forwards, use `wait_for_steps`. If you pass a
    `partition_key` that is not the job's, the job counts as unknown.

    Raises: JobFailed, WaitTimeout, JobUnknown, and ProblemError for a refusal such as a missing role.
    """
    return Waiting(
        topic, job_id, consumer=consumer, result_type=result_type, timeout_s=timeout_s, partition_key=partition_key
    )


def publish_and_wait[Result = Any](
    topic: str,
    message: Any,
    *,
    timeout_s: Duration | None = None,
    consumer: str | None = None,
    result_type: type[Result] | UnionType | None = None,
    idempotency_key: Key | None = None,
    **options: Unpack[Beside],
) -> Waiting[JobInfo[Result]]:
    """Publishes a job exactly once, and returns it once it has succeeded. A quick job takes a single request.

    It works like `publish` with these options and then `wait`, and needs the roles of both. The job's outcome is kept
    for a day, unless `keep_outcome_ms` or the topic names a time. The publish has the client's timeout, even if
    `timeout_s` is shorter.

    Raises: the errors of `publish`, and then those of `wait`. After a `WaitTimeout`, pass its `job_id` to `wait`.
    """
    return PublishingAndWaiting(
        topic,
        new_message(message, **options),
        idempotency_key,
        consumer=consumer,
        result_type=result_type,
        timeout_s=timeout_s,
    )


def wait_for_steps[Result = Any](
    topic: str,
    job_id: str | None = None,
    *,
    unique_key: Key | None = None,
    timeout_s: Duration | None = None,
    consumer: str | None = None,
    result_type: type[Result] | UnionType | None = None,
    partition_key: Key | None = None,
) -> Waiting[JobSteps[Result]]:
    """Like `wait`, for a job and all the steps that it forwards. The `results` are those of the last steps.

    If a step's topic has a consumer named `consumer`, its other consumers are ignored. The call raises once all
    steps have ended, if one has failed, and the exception's `job` is that step.
    """
    return WaitingForSteps(
        topic,
        job_id,
        unique_key,
        consumer=consumer,
        result_type=result_type,
        timeout_s=timeout_s,
        partition_key=partition_key,
    )


def results_of_awaited[Result = Any](page: JobSteps[Result]) -> list[Result]:
    """Returns the results on a page of the steps before a final job. Raises: JobError, unless all have succeeded."""
    if (step := page.cause) is not None:
        error = _error_of_end(job_name(step), step) or _too_early(step)
        error.steps = page
        raise error
    return [each.own_result for each in page.steps if each.last]


def last_of_awaited[Result = Any]() -> Callable[[JobSteps[Result]], list[JobStep[Result]]]:
    """Returns a function that takes each page of the steps before a final job in turn, and gives its last steps.

    A step follows its ancestors, which may be on an earlier page, so the function keeps the latest `item_index`.
    It raises WaitTimeout for a step that has not ended, because a report would list that step as failed for good.
    """
    item_index = -1

    def last_of(page: JobSteps[Result]) -> list[JobStep[Result]]:
        nonlocal item_index
        for step in page.steps:
            item_index = item_index if step.depth else step.position or 0
            if not step.ended:
                raise _too_early(step)
            force_setattr(step, "item_index", item_index)
        return [step for step in page.steps if step.last]

    return last_of


def _too_early(step: JobInfo) -> WaitTimeout:
    return WaitTimeout(f"{job_name(step)} is still {step.status}, because it was retried{_last_failure(step)}", step)


def _error_of_end(name: str, job: JobInfo) -> JobError | None:
    """Returns the exception for a job that has not succeeded, or None if the job has not ended yet."""
    if job.status == "unknown":
        return JobUnknown(f"it is not known how {name} has ended; {job.reason or _UNKNOWN}", job)
    return JobFailed(f"{name} {_fate(job)}", job) if job.ended else None


def _consumers(names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return f"{'consumer' if len(names) == 1 else 'consumers'} {', '.join(names[:NAMES_MAX])}{more}"


def _awaited(job: JobInfo) -> str:
    """Returns the part of a timeout's text that names the consumers for which the job has not ended.

    This reveals an unused consumer, which keeps a job from ending although another consumer's worker has finished it.
    """
    if isinstance(job, JobStep):
        return f"; it waits for consumer {job.consumer}" if job.consumer else ""
    pending = [each.consumer for each in job.consumers if not each.ended]
    text = f"; it waits for {_consumers(pending)}" if pending else ""
    if finished := [each.consumer for each in job.consumers if each.status == "acked"]:
        text += f", and has succeeded for {_consumers(finished)}; {ONE_CONSUMER}{finished[0]!r}"
    return text


def _last_failure(job: JobInfo) -> str:
    """A worker that crashes reports nothing, so the job's error is then that of an earlier try."""
    if job.lease_expired:
        return "; its worker let the lease expire" + (f"; an earlier error was: {job.error}" if job.error else "")
    return f"; its last error was: {job.error}" if job.error else ""


def _fate(job: JobInfo) -> str:
    if job.abandoned:
        names = [name for each in (job, *job.consumers) if each.abandoned and (name := getattr(each, "consumer", ""))]
        by = _consumers(names) if names else "its consumer"
        return f"was abandoned by {by}, which was moved past it or deleted before it succeeded{_last_failure(job)}"
    if job.status != "dead":
        return ("has expired" if job.status == "expired" else f"was {job.status}") + _last_failure(job)
    if job.reason == "maxDeliveries":
        tries = "its only try" if job.tries == 1 else f"{job.tries or 'all its'} tries"
        return f"is dead after {tries}{_last_failure(job)}"
    return "is dead" + (f": {job.reason}" if job.reason else "")
