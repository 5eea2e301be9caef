"""Schedules Celery tasks in the cluster, in place of `celery beat`.

Celery builds and routes the task's message as for any call, and the channel stores it as a schedule. The stored message
has no task id. A worker derives one from the message of each run, so a redelivery keeps it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal
from uuid import NAMESPACE_URL, uuid5

from falconq_cluster.client import Message
from falconq_cluster.client.values import Duration, milliseconds

SCHEDULE_OPTION = "falconq_schedule"
"""The option of `apply_async` that carries the arguments of `Client.put_schedule` to the channel."""
_OF_ONE_CALL = frozenset({"id", "root_id", "parent_id", "origin", "correlation_id", "reply_to", "delivery_tag"})
"""Without these headers and properties, every process declares the same schedule."""


def put_schedule(
    name: str,
    signature: Any,
    *,
    cron: str | None = None,
    time_zone: str | None = None,
    every_ms: Duration | None = None,
    missed: Literal["once", "skip"] = "once",
    skip_if_unsettled: bool = False,
) -> None:
    """Creates or replaces the schedule that sends one task, such as `report.s("daily")`, to the task's queue.

    The options are those of `Client.put_schedule`. Raises: ValueError; ProblemError if the cluster refuses it.
    """
    if signature.subtask_type:
        raise ValueError(f"a {signature.subtask_type} can't be scheduled; schedule a task that starts it")
    config = signature.type.app.conf
    if config.task_always_eager or not str(config.broker_write_url).startswith(("falconq://", "falconqs://")):
        raise ValueError("a schedule needs a falconq:// broker, and task_always_eager must be off")
    timing = {"cron": cron, "time_zone": time_zone, "every_ms": milliseconds(every_ms)}
    arguments = {"name": name, **timing, "missed": missed, "skip_if_unsettled": skip_if_unsettled}
    signature.apply_async(**{SCHEDULE_OPTION: arguments})


def recurring(message: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a task's message without what belongs to one call. Raises: ValueError."""
    headers = message["headers"]
    if "task" not in headers or headers.get("eta") or headers.get("expires"):
        raise ValueError("a scheduled task needs task_protocol 2, and can't have a countdown, an eta or an expiry")
    parts = {
        part: {name: value for name, value in message[part].items() if name not in {*_OF_ONE_CALL, SCHEDULE_OPTION}}
        for part in ("headers", "properties")
    }
    return {**message, **parts}


def task_id_of(message: Message, queue: str) -> str:
    """Returns the id of a task that was published without one."""
    return str(uuid5(NAMESPACE_URL, f"falconq:{queue}/{message.id}/{message.header('falconq-scheduled-at', '')}"))
