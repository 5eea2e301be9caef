"""Jobs for tests that call a handler directly."""

import secrets
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import force_setattr, replace

from falconq_cluster.client import Job, Lease, Message, NewMessage, Progress, Question, Queue
from falconq_cluster.client.calls.messages import encode_message, encode_value
from falconq_cluster.client.calls.reading import messages_reader
from falconq_cluster.client.calls.results import STORED_BYTES_MAX, check_storable, encode_result
from falconq_cluster.client.calls.values import Key, rfc3339
from falconq_cluster.client.job_info import (
    JobAddress,
    JobStep,
    JobSteps,
    ReportedCause,
    result_decoder,
    with_result_type,
)
from falconq_cluster.client.question import ANSWER_HEADER, queue_of
from falconq_cluster.client.tracebacks import describe
from falconq_cluster.client.typed.decoders import own_decoder
from falconq_cluster.client.typed.encoding import BINARY
from falconq_cluster.client.typed.records import is_record
from falconq_cluster.client.typed.round_trip import RoundTrip
from falconq_cluster.client.workers.handlers.decoding import job_decoder
from falconq_cluster.client.workers.job import CAUSE_HEADER, WorkerLink, job_of
from falconq_cluster.client.workers.leasing.outcomes import RejectMessage
from falconq_cluster.client.workers.options import LEASE_MS
from falconq_cluster.common.only_consumer import DEFAULT

_read_message = messages_reader(Message, None)


def make_job[Body = Any](
    message: Body,
    *,
    queue: Queue[Body, Any] | Question[Body, Any, Any] | None = None,
    answer: Any = None,
    headers: Mapping[str, str] | None = None,
    partition_key: Key | None = None,
    unique_key: Key | None = None,
    priority: str = "low",
    delivery_count: int = 1,
    is_last_try: bool = False,
    message_id: str | None = None,
    message_type: Any = None,
    progress: Any = None,
    is_cancelled: bool = False,
    cancel_requested: bool = False,
    step_results: Sequence[Any] | Exception = (),
    cause: ReportedCause | Exception | None = None,
) -> Job[Body]:
    """Returns a job as a worker would hand it to a handler, without any node.

    The message is encoded as `publish` does it, and decoded as a worker of this `message_type` does it. Without one,
    a model, dataclass or struct is decoded into its own class, and any other value stays as it is. Bytes are in `data`.
    With a `queue`, the job has that queue's topic, message type, keys and headers. If that is a `Question`, the job
    has the `answer`, and has timed out without one.
    `progress` stands for what an earlier try has reported, and `job.progress` later has the handler's last report.
    `step_results` are what a final job reads, or else the exception that it gets, such as a `JobFailed`. An
    exception among them stands for a step that has died of it.
    `cause` is what the handler of `on_failure` reads. An exception stands for a job that has died of it.
    Raises: TypeError or ValueError if the message could not be published, and ValueError if it does not fit.
    """
    now, published = datetime.now(UTC), message
    if answer is not None:
        if not isinstance(queue, Question):
            raise TypeError("only the job of a question has an answer; pass the Question as queue")
        text = bytes(encode_value(queue._checked(answer))).decode()  # noqa: SLF001
        headers = {**(headers or {}), ANSWER_HEADER: text}
    if queue is not None:
        queue = queue_of(queue)
        given = {"headers": headers and dict(headers), "partition_key": partition_key, "unique_key": unique_key}
        own = queue._new(message, given)  # noqa: SLF001
        published, headers, partition_key, unique_key = own.message, own.headers, own.partition_key, own.unique_key
        message_type = message_type or queue.message_type
    if cause is not None:
        headers = {**(headers or {}), CAUSE_HEADER: msgspec.json.encode(_as_cause(cause)).decode()}
    if unique_key is not None:
        headers = {**(headers or {}), "falconq-unique-key": str(unique_key)}
    new = NewMessage(published, priority, partition_key, dict(headers) if headers else None)
    delivery = msgspec.json.decode(encode_message(new), type=dict[str, msgspec.Raw]) | {
        "id": message_id or f"{secrets.randbelow(10**9)}.0",
        "offset": 0,
        "partitionID": 0,
        "timestamp": rfc3339(now),
        "deliveryCount": delivery_count,
        "isLastTry": is_last_try,
        "lease": Lease(secrets.token_hex(8), str(rfc3339(now + timedelta(milliseconds=LEASE_MS)))),
    }
    delivery["progress"] = Progress("", progress).progress
    source = ("test" if queue is None else queue.name, DEFAULT)
    worker = WorkerLink(lambda *_: None, partial(_read, step_results))
    job = job_of(_read_message(msgspec.json.encode(delivery)), source, worker)
    if cancel_requested:
        job.__dict__["cancel_requested"] = True
    if is_cancelled or cancel_requested:
        job.__dict__["is_cancelled"] = True
    kind: type = type(message)
    if message_type is None and is_record(kind) and own_decoder(kind) is not None:
        message_type = kind
    if message_type is not None:
        job_decoder(message_type)(job)
    elif not isinstance(message, BINARY):
        force_setattr(job, "message", message)
    return job


def _as_cause(cause: ReportedCause | Exception) -> ReportedCause:
    if isinstance(cause, ReportedCause):
        return cause
    first = JobAddress("jobs", "1.0")
    if isinstance(cause, RejectMessage):
        return ReportedCause(topic=first.topic, id=first.id, status="dead", reason=str(cause), first_job=first)
    error = describe(cause)
    return ReportedCause(
        topic=first.topic, id=first.id, status="dead", reason="maxDeliveries", error=error, first_job=first
    )


def _read(
    results: Sequence[Any] | Exception, _job: Job, result_type: Any, _consumer: str | None, _after: object
) -> Future[JobSteps]:
    page: Future[JobSteps] = Future()
    if isinstance(results, Exception):
        page.set_exception(results)
    else:
        steps = [_step(position, each, result_type) for position, each in enumerate(results)]
        cause = next((each for each in steps if each.status != "acked"), None)
        page.set_result(JobSteps(status="dead" if cause else "acked", ended=True, cause=cause, steps=steps))
    return page


def _step(position: int, outcome: Any, result_type: Any) -> JobStep:
    step: JobStep = JobStep(topic="steps", id=f"1.{position}", status="acked", ended=True, depth=0, position=position)
    if isinstance(outcome, RejectMessage):
        return replace(step, status="dead", reason=str(outcome))
    if isinstance(outcome, Exception):
        return replace(step, status="dead", reason="maxDeliveries", error=describe(outcome))
    step = replace(step, raw_result=encode_result(outcome))
    check_storable(bytes(step.raw_result))
    result_decoder(result_type)(bytes(step.raw_result))
    with_result_type(step, result_type)
    return step


def as_result(value: Any, result_type: Any = None, *, bytes_max: int = STORED_BYTES_MAX) -> Any:
    """Returns what a handler has returned in the form in which `Client.wait` gives it, without any node.

    `bytes_max` stands for the nodes' setting `result_bytes_max`.
    Raises: TypeError or ValueError if the value would not be stored, or would be read as another by the `result_type`.
    """
    data = bytes(encode_result(value if result_type is None else RoundTrip(result_type).result(value)))
    check_storable(data, bytes_max)
    return result_decoder(result_type)(data)
