"""Enqueues tasks and looks up their results. Defining a task sends no request, and needs no address."""

from __future__ import annotations

import hmac
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from datetime import timedelta
from functools import cache, partial
from typing import Any

import msgspec
from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone
from django.utils.crypto import get_random_string

from falconq_cluster import environment
from falconq_cluster.client import Client, JobInfo, Published, Topic
from falconq_cluster.client.async_client import TIMEOUT_S
from falconq_cluster.client.calls.building import new_key
from falconq_cluster.client.connections.credentials import Token
from falconq_cluster.client.errors import ConsumerNotFound, MessageNotFound, TopicNotFound
from falconq_cluster.client.values import Duration
from falconq_cluster.client.workers.leases import Source
from falconq_cluster.tasks.accepted import TaskClient, complete, current_task
from falconq_cluster.tasks.django import results
from falconq_cluster.tasks.django.api import BaseTaskBackend, InvalidTask, exceptions, signals
from falconq_cluster.tasks.django.results import Call, Result
from falconq_cluster.tasks.queues import QUEUE_MAY_BE_GONE, QUEUE_SETTINGS, ensure_queue

CONSUMER = "django"
BANDS = (0, 1, 2, 5, 10, 20, 50, 100)
"""A priority is rounded toward zero to one of these or its negative, because a topic has at most 16 levels."""
RETENTION = timedelta(days=14)
DELIVERIES_MAX = 5
"""A task that kills its worker or passes its time limit is run this often."""

_shared_client = cache(TaskClient)
"""Django makes a backend for each thread or request, and these share their connections."""


@dataclass(frozen=True, kw_only=True)
class Options:
    """The backend's `OPTIONS`, which the guide describes."""

    topic_prefix: str
    urls: str | Sequence[str] | None = None
    token: Token | None = None
    ca_file: str | None = None
    timeout_s: Duration = TIMEOUT_S
    keep_outcome_ms: Duration = RETENTION
    max_attempts: int = 1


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

    def ensure(self, queue_name: str) -> Topic:
        """Returns the queue's topic, which is created if it is missing."""
        settings = {
            "maxInFlight": QUEUE_SETTINGS["maxInFlight"],
            "levels": [_level(each) for each in sorted({*BANDS, *(-band for band in BANDS)})],
            "retention": {"ms": RETENTION},
            "maxDeliveries": max(DELIVERIES_MAX, self.config.max_attempts),
        }
        return ensure_queue(self.client, self.source(queue_name), settings)

    def validate_task(self, task: Any) -> None:
        super().validate_task(task)
        if not results.QUEUE_NAME.fullmatch(task.queue_name):
            rule = "up to 32 letters, digits, underscores, dots and hyphens, and begin with neither of the last two"
            raise InvalidTask(f"The name of queue {task.queue_name!r} must have {rule}.")

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Result:
        """Returns once a majority of nodes has the task on disk, even inside a transaction. Raises: ProblemError.

        Inside a task, it waits for as long as the cluster is full or down.
        """
        self.validate_task(task)
        arguments, secret = results.as_json([args, kwargs]), get_random_string(results.SECRET_CHARS)
        call = Call(
            task.module_path, arguments[0], arguments[1], int(task.priority), task.run_after, timezone.now(), secret
        )
        due_at = task.run_after
        if due_at is not None and timezone.is_naive(due_at):
            due_at = timezone.make_aware(due_at, timezone.get_default_timezone())
        publish = partial(
            self.client.publish,
            self.source(task.queue_name).topic,
            msgspec.to_builtins(call),
            priority=_level(call.priority),
            due_at=due_at,
            keep_outcome_ms=self.config.keep_outcome_ms,
            idempotency_key=new_key(),
        )

        def send() -> Published:
            try:
                return publish()
            except QUEUE_MAY_BE_GONE:
                self.ensure(task.queue_name)
                return publish()

        result = results.new_result(task, call, complete(current_task.get(), send).id)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Result:
        """Raises: TaskResultDoesNotExist if the id is wrong or the result is no longer kept, and ProblemError."""
        missing = exceptions.TaskResultDoesNotExist(result_id)
        found = results.RESULT_ID.fullmatch(str(result_id))
        if found is None or (self.queues and found[1] not in self.queues):
            raise missing
        queue_name, index, number, secret = found.groups()
        try:
            look_up = partial(self._job, self.source(queue_name).topic, f"{int(index)}.{int(number)}")
            job = complete(current_task.get(), look_up)
            is_forgotten = job.status == "unknown" or (job.ended and not job.keep_outcome_ms)
            if not job.has_message:
                if job.ended and job.status != "acked" and not is_forgotten:
                    missing = results.RemovedTask(result_id)
                    missing.job = job
                    missing.add_note(f"The status of its job is {job.status}.")
                missing.add_note("The topic no longer has the task's message, or the token lacks the role consume.")
            call = msgspec.convert(job.message, Call)
        except (TopicNotFound, MessageNotFound, msgspec.ValidationError) as error:
            raise missing from error
        if is_forgotten or not hmac.compare_digest(call.secret.encode(), secret.encode()):
            raise missing
        return results.result_of(call.load(queue_name, self.alias), call, job)

    def _job(self, topic: str, job_id: str) -> JobInfo:
        try:
            return self.client.job(topic, job_id, consumer=CONSUMER)
        except ConsumerNotFound:  # Someone else has created the topic, and no worker has run yet.
            return self.client.job(topic, job_id)


def _level(priority: int) -> str:
    band = max(each for each in BANDS if each <= abs(priority))
    return f"minus{band}" if priority < 0 else str(band)
