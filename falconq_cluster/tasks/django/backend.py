"""Enqueues tasks and looks up their results. Defining a task sends no request, and needs no address."""

import hmac
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from datetime import datetime, timedelta
from functools import cache, partial
from typing import Any

import msgspec
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone
from django.utils.crypto import get_random_string

from falconq_cluster import outbox
from falconq_cluster.client import Client, JobInfo, ProblemError, ProxyError, Published, Topic
from falconq_cluster.client.calls.building import new_key
from falconq_cluster.client.calls.messages import NewMessage
from falconq_cluster.client.calls.values import DELAY_MS_MAX, Duration
from falconq_cluster.client.connections.credentials import Token
from falconq_cluster.client.connections.exchange import TIMEOUT_S
from falconq_cluster.client.errors import BadRequest, BodyTooLarge, ConsumerNotFound, MessageNotFound, TopicNotFound
from falconq_cluster.client.workers.leasing.leases import Source, is_transient
from falconq_cluster.common import environment
from falconq_cluster.tasks.accepted import TaskClient, complete, running_task
from falconq_cluster.tasks.django import results
from falconq_cluster.tasks.django.api import BaseTaskBackend, InvalidTask, exceptions, signals
from falconq_cluster.tasks.django.commits import after_commits, open_transactions, uncommitted_result
from falconq_cluster.tasks.django.outbox import rows
from falconq_cluster.tasks.django.results import Call, Result
from falconq_cluster.tasks.queues import QUEUE_MAY_BE_GONE, QUEUE_SETTINGS, Levels, ensure_queue

CONSUMER = "django"
BANDS = (0, 1, 2, 5, 10, 20, 50, 100)
"""A priority is rounded toward zero to one of these or its negative, because a topic has at most 16 levels."""
LEVELS = (*(f"minus{band}" for band in BANDS[:0:-1]), *map(str, BANDS))
LEVELS_S = 5.0
"""A process reads a topic's levels again after this long."""
OUTBOX_LEVELS_TIMEOUT_S = 0.5
"""With an outbox, an enqueue waits this long for the levels, and then does without the cluster."""
ENVELOPE_BYTES = 256
"""The other fields of a publish take less than this."""
KEEP_OUTCOME = timedelta(days=14)
DELIVERIES_MAX = 5
"""A task that kills its worker or passes its time limit is run this often."""

_shared_client = cache(TaskClient)
"""Django makes a backend for each thread or request, and these share their connections."""


@dataclass(slots=True)
class _KnownLevels:
    levels: Levels = field(default_factory=Levels)
    read_at: float = -math.inf


@cache
def _known_levels(_client: Client, _topic: str) -> _KnownLevels:
    """The backends also share what they have read of each topic."""
    return _KnownLevels()


@dataclass(frozen=True, kw_only=True)
class Options:
    """The backend's `OPTIONS`, which the guide describes."""

    topic_prefix: str
    urls: str | Sequence[str] | None = None
    token: Token | None = None
    ca_file: str | None = None
    timeout_s: Duration = TIMEOUT_S
    keep_outcome_ms: Duration = KEEP_OUTCOME
    max_attempts: int = 1
    enqueue_on_commit: bool | None = None
    outbox_database: str | None = None
    body_bytes_max: int = 1 << 20


class Backend(BaseTaskBackend):
    """A backend for Django's Tasks. `manage.py falconq_worker` runs them."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        known = [each.name for each in fields(Options)]
        if unknown := sorted(set(self.options) - set(known)):
            raise ImproperlyConfigured(f"TASKS[{alias!r}] has no option {unknown[0]!r}; it has {', '.join(known)}")
        prefix = "django." if alias == "default" else f"django.{alias}."
        self.config = Options(**{"topic_prefix": prefix, **self.options})
        if type(self.config.max_attempts) is not int or self.config.max_attempts < 1:
            raise ImproperlyConfigured(f"max_attempts of TASKS[{alias!r}] must be a whole number of at least 1")
        if not isinstance(self.config.enqueue_on_commit, bool | None):
            raise ImproperlyConfigured(f"enqueue_on_commit of TASKS[{alias!r}] must be True or False")
        if not isinstance(self.config.outbox_database, str | None):
            raise ImproperlyConfigured(f"outbox_database of TASKS[{alias!r}] must be a key of DATABASES")

    @property
    def client(self) -> Client:
        """The client for the cluster. Raises: ImproperlyConfigured if no address is set."""
        config = self.config
        try:
            token, ca_file = (None, None) if config.urls else environment.credentials()
            urls = config.urls or environment.required_urls()
            return _shared_client(
                urls if isinstance(urls, str) else tuple(urls),
                token=config.token or token,
                ca_file=config.ca_file or ca_file,
                timeout_s=config.timeout_s,
            )
        except ValueError as error:
            raise ImproperlyConfigured(f"TASKS[{self.alias!r}] can't connect: {error}") from error

    def source(self, queue_name: str) -> Source:
        """Returns the topic and the consumer of a queue."""
        return Source(self.config.topic_prefix + queue_name, CONSUMER)

    def ensure(self, queue_name: str, client: Client | None = None) -> Topic:
        """Returns the queue's topic, which is created as a work queue if it is missing."""
        settings = {
            **QUEUE_SETTINGS,
            "levels": list(LEVELS),
            "maxDeliveries": max(DELIVERIES_MAX, self.config.max_attempts),
            "defaultPriority": "0",  # An outbox row names no level while the levels are unknown, and must not starve.
        }
        return ensure_queue(client or self.client, self.source(queue_name), settings)

    def validate_task(self, task: Any) -> None:
        super().validate_task(task)
        if not results.QUEUE_NAME.fullmatch(task.queue_name):
            rule = "up to 32 letters, digits, underscores, dots and hyphens, and begin with neither of the last two"
            raise InvalidTask(f"The name of queue {task.queue_name!r} must have {rule}.")

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Result:
        """Returns once a majority of nodes has the task on disk, unless it waits for a commit. Raises: ProblemError.

        Inside a task, it waits for as long as the cluster is full or down. With an outbox, it only inserts a row.
        """
        self.validate_task(task)
        arguments, secret = results.as_json([args, kwargs]), get_random_string(results.SECRET_CHARS)
        databases = open_transactions() if self.config.enqueue_on_commit else []
        run_after, now = map(results.plain_time, (task.run_after, timezone.now()))
        is_keyed = bool(databases or self.config.outbox_database)
        call = Call(task.module_path, arguments[0], arguments[1], int(task.priority), run_after, now, secret, is_keyed)
        if not is_keyed:
            return self._announce(results.new_result(task, call, self._publish(task.queue_name, call).id))
        self._check_ahead(call)
        result = results.new_result(task, call, results.NO_JOB_ID)
        if self.config.outbox_database:
            rows.insert(self.config.outbox_database, secret, self._outbox_row(task.queue_name, call))
            return self._announce(result)
        after_commits(databases, result, partial(self._publish_committed, result, call))
        return result

    def _check_ahead(self, call: Call) -> None:
        """Raises what the publish would certainly raise, while the transaction can still be rolled back."""
        self.client  # noqa: B018 (it needs an address)
        if (size := len(msgspec.json.encode(call))) + ENVELOPE_BYTES > self.config.body_bytes_max:
            raise BodyTooLarge(f"the task has {size:,} bytes, which is more than the option body_bytes_max allows")
        if (due_at := _due_at(call)) is not None and due_at.timestamp() - time.time() > DELAY_MS_MAX / 1000:
            raise BadRequest("run_after must be at most a year ahead")

    def _levels(self, queue_name: str, *, is_outdated: bool) -> Levels:
        known, now = _known_levels(self.client, self.source(queue_name).topic), time.monotonic()
        if is_outdated or not known.levels.names or now - known.read_at > LEVELS_S:
            known.levels, known.read_at = Levels.of(self.ensure(queue_name)), now
        return known.levels

    def _outbox_row(self, queue_name: str, call: Call) -> tuple[str, str]:
        """Returns the task's row. During an outage it uses the levels that it last read, or else the default level."""
        topic = self.source(queue_name).topic
        known, now = _known_levels(self.client, topic), time.monotonic()
        if now - known.read_at > LEVELS_S:
            try:
                known.levels = Levels.of(self.ensure(queue_name, self.client.within(OUTBOX_LEVELS_TIMEOUT_S)))
            except ProblemError as error:
                if not (is_transient(error) or isinstance(error, ProxyError)):  # This process may be new.
                    raise
            known.read_at = now
        return outbox.row(topic, self._message(call, known.levels))

    def _message(self, call: Call, levels: Levels) -> NewMessage:
        return NewMessage(
            msgspec.to_builtins(call),
            priority=_level(call.priority, levels) if levels.names else None,
            due_at=_due_at(call),
            keep_outcome_ms=self.config.keep_outcome_ms,
            unique_key=call.secret if call.is_keyed else None,
            work_queue=True,  # The topic may be gone when the message arrives, or the relay may be the first to use it.
        )

    def _announce(self, result: Result) -> Result:
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def _publish_committed(self, result: Result, call: Call) -> None:
        try:
            self._publish(result.task.queue_name, call)
        except Exception as error:
            error.add_note(f"The transaction is committed, but its task {call.task} ({result.id}) may not be enqueued.")
            raise
        self._announce(result)

    def _publish(self, queue_name: str, call: Call) -> Published:
        key = new_key()

        def publish(*, is_outdated: bool) -> Published:
            message = self._message(call, self._levels(queue_name, is_outdated=is_outdated))
            return self.client.publish(self.source(queue_name).topic, message, idempotency_key=key)

        def send() -> Published:
            try:
                return publish(is_outdated=False)
            except QUEUE_MAY_BE_GONE:
                return publish(is_outdated=True)

        return complete(running_task(), send)

    def get_result(self, result_id: str) -> Result:
        """Raises: TaskResultDoesNotExist if the id is wrong or the result is no longer kept, and ProblemError."""
        # The relay deletes a row only after its publish, so in this order no task is missed.
        return uncommitted_result(result_id) or self._outbox_result(result_id) or self._stored_result(result_id)

    def _outbox_result(self, result_id: str) -> Result | None:
        """Returns the result of a task that is still in the outbox, or None."""
        database, parts = self.config.outbox_database, results.RESULT_ID.fullmatch(str(result_id))
        if not (database and parts and (found := rows.find(database, parts[4], self.source(parts[1]).topic))):
            return None
        call, error = found
        result = results.new_result(call.load(parts[1], self.alias), call, results.NO_JOB_ID)
        if error is not None:
            results.show_refusal(result, error)
        return result

    def _stored_result(self, result_id: str) -> Result:
        missing = exceptions.TaskResultDoesNotExist(result_id)
        found = results.RESULT_ID.fullmatch(str(result_id))
        if found is None or (self.queues and found[1] not in self.queues):
            raise missing
        queue_name, index, number, secret = found.groups()
        try:
            look_up = partial(self._job, self.source(queue_name).topic, f"{int(index)}.{int(number)}", secret)
            job = complete(running_task(), look_up)
            is_forgotten = job.status == "unknown" or (job.ended and not job.keep_outcome_ms)
            kept = None if job.has_message else results.unsealed(job, secret)
            if not (job.has_message or kept):
                if job.ended and not is_forgotten:
                    missing = results.RemovedTask(result_id)
                    missing.job = job
                    missing.add_note(f"The status of its job is {job.status}.")
                missing.add_note(
                    "The topic no longer has the task's message, and may have had no room for a copy of the call. "
                    "Or the token lacks the role consume."
                )
            call = kept or msgspec.convert(job.message, Call)
        except (TopicNotFound, MessageNotFound, msgspec.ValidationError) as error:
            raise missing from error
        if is_forgotten or not hmac.compare_digest(call.secret.encode(), secret.encode()):
            raise missing
        return results.result_of(call.load(queue_name, self.alias), call, job)

    def cancel(self, result_id: str) -> bool:
        """Returns False if the task has already ended. A running task is not interrupted. Raises: as `get_result`."""
        topic = self.source(self._stored_result(result_id).task.queue_name).topic  # This also checks the random part.
        _, index, number, secret = str(result_id).rsplit("-", 3)
        job = self._job(topic, f"{int(index)}.{int(number)}", secret)
        return self.client.cancel_jobs(topic, CONSUMER, [job.job_id]).count == 1

    def _job(self, topic: str, job_id: str, secret: str) -> JobInfo:
        find, name = (self.client.unique_job, secret) if job_id == results.NO_JOB_ID else (self.client.job, job_id)
        try:
            return find(topic, name, consumer=CONSUMER)
        except ConsumerNotFound:  # Someone else has created the topic, and no worker has run yet.
            return find(topic, name)


def _due_at(call: Call) -> datetime | None:
    is_naive = call.run_after is not None and timezone.is_naive(call.run_after)
    return timezone.make_aware(call.run_after, timezone.get_default_timezone()) if is_naive else call.run_after


def _level(priority: int, levels: Levels) -> str:
    """Returns the topic's priority level for a Django priority, which is first rounded to one of `BANDS`.

    In a topic with custom levels, -100 and 100 map to the first and the last level. 0 maps to the default level, or to
    the middle one if the default is the first.
    """
    band = max(each for each in BANDS if each <= abs(priority))
    own = f"minus{band}" if priority < 0 and band else str(band)
    if set(LEVELS) <= set(levels.names):
        return own
    middle = levels.names.index(levels.default) if levels.default != levels.names[0] else (len(levels.names) - 1) // 2
    room = middle if priority < 0 else len(levels.names) - 1 - middle
    steps = math.ceil(room * BANDS.index(band) / (len(BANDS) - 1))
    return levels.names[middle - steps if priority < 0 else middle + steps]
