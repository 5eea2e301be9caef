"""The sample tasks, and a record of their signals. The test copies this file into a project."""

import asyncio
import dataclasses
import json
import os
import sys
import time
from pathlib import Path

from django.conf import settings
from django.db import connection
from django.tasks import signals, task

from falconq_cluster.client import Postpone, RejectMessage
from falconq_cluster.client.errors import TopicFull


class Declined(Exception):
    pass


def shown(result):
    """Returns every field and property that Django's `TaskResult` has, as JSON."""
    [django_class] = [each for each in type(result).__mro__ if each.__module__.endswith("tasks.base")]
    names = [each.name for each in dataclasses.fields(django_class)] + ["attempts", "is_finished"]
    fields = {name: getattr(result, name) for name in names}
    fields["task"] = {each.name: getattr(result.task, each.name) for each in dataclasses.fields(result.task)}
    fields["task"]["func"] = result.task.module_path
    fields["errors"] = [dataclasses.asdict(each) for each in result.errors]
    try:
        fields["return_value"] = result.return_value
    except ValueError as error:
        fields["return_value"] = repr(error)
    return json.loads(json.dumps(fields, default=str))


def record(signal, sender, task_result, **others):
    [name] = [name for name, each in vars(signals).items() if each is signal]
    backend = task_result.task.get_backend()
    sent = {
        "signal": name,
        "sender": "class" if sender is type(backend) else "instance" if sender is backend else repr(sender),
        "others": others,
        "exception": type(sys.exception()).__name__,
        "result": shown(task_result),
    }
    with Path(settings.BASE_DIR, "signals").open("a") as file:
        file.write(json.dumps(sent) + "\n")
    if name == "task_finished" and task_result.args == ["breaks the receiver"]:
        raise Declined


for each in (signals.task_enqueued, signals.task_started, signals.task_finished):
    each.connect(record)


@task
def nothing():
    pass


@task(priority=7)
def echo(*args, **kwargs):
    return args, kwargs


@task
async def echo_later(value):
    await asyncio.sleep(0)
    return value


@task(takes_context=True)
def look_at_itself(context):
    stored = look_at_itself.get_result(context.task_result.id)
    return context.attempt, context.task_result.status, stored.status, stored.attempts, stored.started_at is not None


@task
def preparations():
    found = [each for each in ("manage", "urls") if f"prepared_by_{each}" in sys.modules]
    return found + ["--live"] * (f"LIVE_{os.getpid()}" in os.environ)


@task
def query():
    with connection.cursor() as cursor:
        cursor.execute("SELECT 17")
        return cursor.fetchone()


@task
def fail(kind):
    raise {
        "value": ValueError("it failed: twice"),
        "own": Declined(),
        "exit": SystemExit(1),
        "interrupt": KeyboardInterrupt("stop"),
        "reject": RejectMessage("never"),
    }[kind]


@task
async def fail_later():
    raise KeyError("key")


@task
def return_a_set():
    return {1}


@task
def return_much():
    return "x" * 100_000


@task
def need_a_file(name):
    return Path(name).read_text()


@task(takes_context=True)
def misbehave_once(context, how):
    if how == "postpone" and not Path("postponed").exists():
        Path("postponed").touch()
        raise Postpone(0)
    if how == "no room" and not Path("refused").exists():
        Path("refused").touch()
        raise Declined from TopicFull("the task's own client has given up")
    if context.attempt == 1 and how == "raise":
        raise Declined("not yet")
    if context.attempt == 1 and how == "crash":
        os._exit(1)
    return context.attempt


@task
def hang():
    time.sleep(600)


@task
def send(queue_name):
    nothing.using(backend="retrying", queue_name=queue_name).enqueue()
