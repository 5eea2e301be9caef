"""Converts a Django task to a message, and a job to a `TaskResult`."""

import hashlib
import json
import operator
import re
import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import Any, NoReturn

import msgspec
from django.conf import settings
from django.utils import timezone
from django.utils.module_loading import import_string

from falconq_cluster.client import JobInfo, NoResult
from falconq_cluster.client.tracebacks import describe
from falconq_cluster.tasks.django.api import InvalidTask, base, exceptions, normalize_json

Status = base.TaskResultStatus

QUEUE_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,31}")
SECRET_CHARS = 12
RESULT_ID = re.compile(rf"({QUEUE_NAME.pattern})-([0-9]{{1,14}})-([0-9]{{1,5}})-([A-Za-z0-9]{{{SECRET_CHARS}}})")
"""A result's id has its queue, the two numbers of its job's id, and its secret. Django allows 63 characters."""
NO_JOB_ID = "0.0"
"""The placeholder for the job id in the result id of a task that waits for a commit or in the outbox.

No job has this id. Such a task's job is looked up by its unique key, which is the result's secret.
"""
SEALED_BYTES_MAX = 750
"""In base64, this fits into a job's progress. A larger call is kept without its arguments."""
_ERROR = re.compile(r"(\w+(?:\.[\w<>]+)+)(?:: |$)")
_NO_EXCEPTION = "falconq_cluster.client.JobFailed"
_STATUSES = {
    **dict.fromkeys(("delayed", "waiting", "retrying"), Status.READY),
    "running": Status.RUNNING,
    "acked": Status.SUCCESSFUL,
}


class Call(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """The message of an enqueued task. Workers must be able to read those of all earlier releases."""

    task: str
    args: list[Any]
    kwargs: dict[str, Any]
    priority: int
    run_after: datetime | None
    enqueued_at: datetime
    secret: str
    """The random part of the result's id. Applications put these ids into URLs, and a job's id can be guessed."""
    is_keyed: bool = False
    """Whether the result's id was issued before the publish, so that the job is found by `secret` as its unique key."""
    lacks_arguments: bool = False
    """Whether `sealed` has left out the arguments because of their size."""

    def load(self, queue_name: str, alias: str) -> Any:
        """Returns the task. Raises: ImportError, and InvalidTask if the name is that of anything else."""
        task = import_string(self.task)
        if not isinstance(task, base.Task):
            raise InvalidTask(f"{self.task} is not a task")
        return task.using(priority=self.priority, queue_name=queue_name, run_after=self.run_after, backend=alias)


def sealed(call: Call) -> str:
    """Returns the call encrypted, to be stored as the job's last progress, which outlives its message in a work queue.

    A token that may only publish can read progress, but must not read messages. So the key is the secret in the
    result's id.
    """
    data = zlib.compress(msgspec.json.encode(call))
    if len(data) > SEALED_BYTES_MAX:
        data = zlib.compress(
            msgspec.json.encode(msgspec.structs.replace(call, args=[], kwargs={}, lacks_arguments=True))
        )
    return b64encode(_with_key_stream(data, call.secret)).decode()


def unsealed(job: JobInfo, secret: str) -> Call | None:
    """Returns the call in the progress of a job that has succeeded, if there is one and the secret is its own."""
    if job.status == "acked" and isinstance(job.progress, str):
        with suppress(ValueError, zlib.error, msgspec.DecodeError):
            return msgspec.json.decode(zlib.decompress(_with_key_stream(b64decode(job.progress), secret)), type=Call)
    return None


def _with_key_stream(data: bytes, secret: str) -> bytes:
    """Encrypts or decrypts. Each secret is random, and belongs to one call."""
    return bytes(map(operator.xor, data, hashlib.shake_256(secret.encode()).digest(len(data))))


def plain_time(moment: datetime | None) -> Any:
    """Returns a subclass's instance, such as one of pendulum or freezegun, in a form that can be encoded."""
    if moment is None:
        return None
    real: Any = next(each for each in type(moment).__mro__ if each.__module__ == "datetime")
    return real.fromisoformat(moment.isoformat())


class RemovedTask(exceptions.TaskResultDoesNotExist):
    """A job has ended, and its message, which names the task, is gone. A cancellation or a work queue does that."""

    job: JobInfo


class Result(base.TaskResult):
    """A `TaskResult` whose `return_value` raises `NoResult` if the cluster has not stored it."""

    def refresh(self) -> None:
        with self._ending_if_removed():
            super().refresh()

    async def arefresh(self) -> None:
        with self._ending_if_removed():
            await super().arefresh()

    @contextmanager
    def _ending_if_removed(self) -> Iterator[None]:
        try:
            yield
        except RemovedTask as removed:
            _show(self, removed.job)

    @property
    def return_value(self) -> Any:
        if isinstance(value := super().return_value, NoResult):
            raise value
        return value


def _missing_arguments(result: Result) -> NoReturn:
    raise NoResult(
        f"the arguments of task {result.id} were too large to be kept after it succeeded; to keep such arguments, "
        "declare its topic with workQueue: false"
    )


class ResultWithoutArguments(Result):
    """A result whose `args` and `kwargs` raise `NoResult`, because empty ones would be wrong."""

    args = kwargs = property(_missing_arguments, lambda _result, _value: None)

    def __post_init__(self) -> None:
        """Django would normalize the arguments here."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}(id={self.id!r}, status={self.status!r})"


def new_result(task: Any, call: Call, job_id: str) -> Result:
    """Returns the result of a task that has not started."""
    kind = ResultWithoutArguments if call.lacks_arguments else Result
    return kind(
        task=task,
        id=f"{task.queue_name}-{(NO_JOB_ID if call.is_keyed else job_id).replace('.', '-')}-{call.secret}",
        status=Status.READY,
        enqueued_at=call.enqueued_at,
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=call.args,
        kwargs=call.kwargs,
        backend=task.backend,
        errors=[],
        worker_ids=[],
    )


def update(result: Result, **fields: Any) -> None:
    """Changes a frozen result, as Django's own backends do."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def result_of(task: Any, call: Call, job: JobInfo) -> Result:
    """Returns the result that a lookup shows."""
    _show(result := new_result(task, call, job.job_id), job)
    return result


def show_refusal(result: Result, error: str) -> None:
    """Makes the result that of a task whose row in the outbox the cluster has refused."""
    refusal = base.TaskError(exception_class_path=_NO_EXCEPTION, traceback=f"{_NO_EXCEPTION}: {error}\n")
    update(result, status=Status.FAILED, errors=[refusal])


def _show(result: Result, job: JobInfo) -> None:
    started_at = _moment(job.started_at, result.enqueued_at)
    update(
        result,
        status=_STATUSES.get(job.status, Status.FAILED),
        started_at=started_at,
        last_attempted_at=started_at,
        finished_at=_moment(job.ended_at, result.enqueued_at),
        errors=_errors_of(job),
        worker_ids=worker_ids(job.tries or 0, *((job.worker.host, job.worker.pid) if job.worker else ())),
    )
    if job.status == "acked":
        try:
            update(result, _return_value=job.result)
        except NoResult as error:
            update(result, _return_value=NoResult(str(error)))


def worker_ids(attempts: int, host: str | None = None, pid: int | None = None) -> list[str]:
    """Django counts the attempts by this list. Only the last worker is known, so the others are empty."""
    return [""] * (attempts - 1) + [f"{host}:{pid}" if host else ""] if attempts else []


def as_json(value: Any) -> Any:
    """Returns the value as it will arrive. Raises: TypeError or ValueError if JSON can't hold it."""
    return json.loads(json.dumps(normalize_json(value), allow_nan=False))


def class_path(error: BaseException) -> str:
    return f"{type(error).__module__}.{type(error).__qualname__}"


def error_text(error: BaseException) -> str:
    """Returns the exception as a job stores it, which begins with the whole path of its class."""
    path, text = class_path(error), describe(error)
    if name := re.match(rf"({re.escape(path)}|{re.escape(type(error).__qualname__)})(?=: |$)", text):
        return path + text[name.end() :]
    return f"{path}: {text}"


def _errors_of(job: JobInfo) -> list[Any]:
    """Returns the last error, if there was one. A failure without an exception counts as `JobFailed`."""
    frames = None
    if job.lease_expired:
        text = "its worker has died or lost the connection"
    elif job.status == "dead" and job.reason and job.reason != "maxDeliveries":
        text, frames = job.reason, None if job.error else job.traceback  # An earlier error keeps its traceback.
    elif job.status not in _STATUSES and not (job.status == "dead" and job.error):
        text = f"the status of its job is {job.status}"
    elif not (text := job.error or job.earlier_error or ""):
        return []
    else:
        frames = job.traceback
    if not (found := _ERROR.match(text)):
        text = f"{_NO_EXCEPTION}: {text}"
    start = f"Traceback (most recent call last):\n{frames}\n" if frames else ""
    traceback = f"{start}{text.removeprefix('builtins.')}\n"
    return [base.TaskError(exception_class_path=found[1] if found else _NO_EXCEPTION, traceback=traceback)]


def _moment(text: str | None, enqueued_at: datetime) -> datetime | None:
    """Returns a time of the cluster, but none before `enqueued_at`, which is from another and finer clock."""
    if text is None:
        return None
    moment = max(datetime.fromisoformat(text), enqueued_at.astimezone(UTC))
    return moment if settings.USE_TZ else timezone.make_naive(moment, timezone.get_default_timezone())
