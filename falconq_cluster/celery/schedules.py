"""Schedules Celery tasks in the cluster, in place of `celery beat`.

Celery builds and routes each task's message as for any call, and the channel hands it over instead of publishing it.
A schedule keeps only the parts that are known to be the same for every run; `runs.py` adds the others.
"""

import logging
import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from numbers import Real
from types import SimpleNamespace
from typing import Any, Literal

from celery import Task
from celery.backends.base import DisabledBackend
from celery.beat import BeatLazyFunc, ScheduleEntry
from celery.schedules import crontab, maybe_schedule
from kombu.exceptions import ChannelError, EncodeError

from falconq_cluster.celery.acknowledgement import is_acknowledged_late
from falconq_cluster.celery.beat.runs import DURATION_HEADERS, SCHEDULE_OPTION
from falconq_cluster.celery.beat.timings import timing_of
from falconq_cluster.celery.names import name_of
from falconq_cluster.client import Client, ProblemError, Schedule
from falconq_cluster.client.calls.schedule_sets import all_schedules
from falconq_cluster.client.calls.values import Duration, milliseconds
from falconq_cluster.common.schedule_sets import SET_HEADER, dropped_from, set_of
from falconq_cluster.tasks.queues import KEY_OPTION

log = logging.getLogger(__name__)

CLEANUP = "celery.backend_cleanup"
LATE_S_MAX = 60
"""By default, the cluster counts a run as missed once it is this late."""
SEARCH_S = 2.0
"""`put_schedule` looks this long for a schedule that an earlier route has left in another topic."""
_OWN_OPTIONS = ("missed", "skip_if_unsettled")
"""An entry of `beat_schedule` may have these among its options."""
_CALLS_CLASS = "call_apply_async"
"""The option of an entry that says whether the task class's own `apply_async` is called for the declaration."""
_LOCKING_PACKAGES = ("celery_once", "celery_singleton")
"""Their task classes take a lock when they send, which only a run frees. Other classes may choose a task's options."""
_KEPT_HEADERS = frozenset(
    ("lang", "task", "shadow", "eta", "expires", "group", "group_index", "retries", "timelimit", "argsrepr",
     "kwargsrepr", "ignore_result", "replaced_task_nesting", "stamped_headers", "stamps", "compression", KEY_OPTION)
)  # fmt: skip
_KEPT_PROPERTIES = frozenset(("priority", "delivery_mode", "delivery_info", "body_encoding", KEY_OPTION))
_OF_ONE_CALL = re.compile(r"(root_|parent_)?id|origin|trace(parent|state)|baggage|headers|sentry-.*|x-datadog-.*")
"""Headers that belong to a single call, such as ids and trace context. A schedule drops them without a warning."""
_NO_EVENTS = SimpleNamespace(publish=lambda *_, **__: None)
"""An event dispatcher that sends nothing. Otherwise a monitor would show a task that was sent and never received."""


@dataclass(frozen=True, slots=True)
class _Planned:
    """A schedule that is ready to be stored."""

    topic: str
    name: str
    message: dict[str, Any]
    arguments: dict[str, Any]
    """The other arguments of `Client.put_schedule`."""

    def put(self, client: Client) -> Schedule:
        return client.put_schedule(self.topic, self.name, self.message, **self.arguments)


def sync_beat_schedule(app: Any, *, set_name: str | None = None) -> list[Schedule]:
    """Makes the application's schedules equal to its `beat_schedule`, and returns them.

    They form a set, whose other schedules are deleted. By default, its name is made of the application's name and the
    topic of its default queue. If you rename either, pass the set's old name as `set_name`.

    If you call it from `worker_ready`, a worker with the old code that restarts during a rollout brings the old
    schedules back, and Celery only logs an invalid entry. If either matters, call it from your deployment script.

    The schedules differ from `celery beat` in these ways:
    - An interval counts from when it was first declared. A `relative` one runs on whole minutes, hours or days.
    - `expires` and `countdown` count from each run, also when the task's decorator has them. The cluster drops a run
      that expires before a worker takes it.
    - Headers that a tracer or `before_task_publish` adds are left out, because they belong to one call. Give constant
      ones in the option `headers`.
    - If a task's class overrides `apply_async`, that method is called only once, by this function, which warns.
    - The classes of celery-once and celery-singleton take a lock in `apply_async`. Their method is not called at all,
      so the lock does not guard the runs. If another class takes a lock there, set the entry's option
      `call_apply_async` to false, or the declaration takes a lock that only a run can free.
    - With `beat_cron_starting_deadline`, the runs of a `crontab` that an outage has missed are left out.

    These can't be carried over:
    - `solar`, a schedule class of your own, `nowfun`, `BeatLazyFunc`, `last_run_at` and a fixed `task_id`;
    - an interval below a second, and an interval with `relative=True` that does not divide an hour or a day evenly;
    - a `crontab` that restricts both day fields, if its weekdays don't include Sunday and its first day of the month is
      between the 2nd and the 7th, as for Tuesday with the days `2-8`.

    Raises: ValueError, before any schedule is changed, with every entry that can't be carried over; ProblemError.
    """
    app.loader.import_default_modules()  # As in `celery beat`, since these modules may add entries and options.
    app.finalize()
    with _connected(app) as session:
        set_name = set_name or f"{app.main or 'celery'}@{session.names.topic_of(app.conf.task_default_queue)}"
        planned, problems = [], []
        for name, fields in _entries(app).items():
            try:
                planned += _plan_entry(app, name, fields, set_name)
            except (ValueError, TypeError, EncodeError, ChannelError) as error:
                problems.append(f"\n- {name}: {error}")
        if problems:
            raise ValueError(f"no schedule was changed, because these can't be carried over:{''.join(problems)}")
        _warn_of_settings(app.conf)
        client: Client = session.client
        existing = list(all_schedules(client.ask))
        dropped = dropped_from(set_name, [(each.topic, each.name) for each in planned], existing)
        stored = [each.put(client) for each in planned]
        for each in dropped:
            client.delete_schedule(each.topic, each.schedule)
            log.info("Deleted the schedule %s/%s, which beat_schedule no longer has.", each.topic, each.schedule)
        _warn_of_twins(planned, (each for each in existing if set_of(each) != set_name), session.names)
        return stored


def put_schedule(
    name: str,
    signature: Any,
    *,
    cron: str | crontab | None = None,
    time_zone: str | None = None,
    every_ms: Duration | None = None,
    missed: Literal["once", "skip"] = "once",
    skip_if_unsettled: bool = False,
) -> None:
    """Creates or replaces the schedule that sends one task, such as `report.s("daily")`, to the task's queue.

    The options are those of `Client.put_schedule`. A `crontab` has Celery's meaning and the application's time zone,
    whereas a string has cron's meaning and is in UTC by default.
    If you route the task to another queue and declare the schedule again, the old schedule stays in the old queue, and
    the task runs twice each time until you delete that one.
    Raises: ValueError; ProblemError if the cluster refuses it.
    """
    if signature.subtask_type:
        raise ValueError(f"a {signature.subtask_type} can't be scheduled; schedule a task that starts it")
    app = signature.app
    if isinstance(cron, str):
        timing = _timing_of_text(app, name, cron, time_zone)
    elif cron is None:
        timing = {"time_zone": time_zone}
    else:
        timing = timing_of(maybe_schedule(cron, app=app), time_zone)
    arguments = {"every_ms": every_ms, **timing, "missed": missed, "skip_if_unsettled": skip_if_unsettled}
    with _connected(app) as session:
        planned = _plan(app, name, signature, arguments)
        for each in planned:
            each.put(session.client)
        ends_at = time.monotonic() + SEARCH_S
        with suppress(ProblemError):  # Another shard's outage must not keep the application from starting.
            found = all_schedules(lambda call: session.client.within(max(ends_at - time.monotonic(), 0)).ask(call))
            _warn_of_twins(planned, found, session.names)


@contextmanager
def _connected(app: Any) -> Iterator[Any]:
    """Yields the `Session` of a new connection."""
    if app.conf.task_always_eager or not str(app.conf.broker_write_url).startswith(("falconq://", "falconqs://")):
        raise ValueError("a schedule needs a falconq:// broker, and task_always_eager must be off")
    with app.connection_for_write() as connection:
        yield connection.ensure_connection(max_retries=3).transport.session


def _entries(app: Any) -> dict[str, Any]:
    """Returns `beat_schedule` with the entry that beat adds for results that don't expire by themselves."""
    entries = dict(app.conf.beat_schedule or {})
    if app.conf.result_expires and not app.backend.supports_autoexpire and not isinstance(app.backend, DisabledBackend):
        entries.setdefault(CLEANUP, {"task": CLEANUP, "schedule": crontab("0", "4"), "options": {"expires": 12 * 3600}})
    return entries


def _plan_entry(app: Any, name: str, fields: Mapping[str, Any], set_name: str) -> list[_Planned]:
    """Raises: ValueError; TypeError for an unknown field or wrong arguments; EncodeError; ChannelError."""
    if not fields.get("task") or fields.get("schedule") is None:
        raise ValueError("it needs a 'task' and a 'schedule'")
    if isinstance(fields["schedule"], str):
        raise TypeError("its 'schedule' is text; use a crontab, a timedelta or a number of seconds")
    entry = ScheduleEntry(**{**fields, "name": name, "app": app})
    if fields.get("last_run_at"):
        raise ValueError("the cluster can't take over its 'last_run_at'; remove it")
    if any(isinstance(each, BeatLazyFunc) for each in (*(entry.args or ()), *entry.kwargs.values())):
        raise ValueError("the cluster can't call a BeatLazyFunc; compute that argument in the task")
    options, arguments = dict(entry.options), timing_of(entry.schedule)
    if "task_id" in options:
        raise ValueError("each run gets a task id of its own; remove 'task_id'")
    if isinstance(entry.schedule, crontab) and app.conf.beat_cron_starting_deadline is not None:
        arguments["missed"] = "skip"
    arguments |= {each: options.pop(each) for each in _OWN_OPTIONS if each in options}
    if arguments.get("missed", "once") not in ("once", "skip"):
        raise ValueError("its option 'missed' must be 'once' or 'skip'")
    options["headers"] = {**(options.get("headers") or {}), "celery_beat_task": True}
    signature = app.signature(entry.task, args=entry.args, kwargs=entry.kwargs, options=options)
    return _plan(app, name_of(str(name)), signature, arguments | {"headers": {SET_HEADER: set_name}})


def _plan(app: Any, name: str, signature: Any, arguments: Mapping[str, Any]) -> list[_Planned]:
    """Returns a schedule for each topic to which Celery routes the task. It creates missing queues."""
    signature = signature.clone()
    task, options = app.tasks.get(signature.task), signature.options
    calls_class = options.pop(_CALLS_CLASS, None)
    if arguments.get("skip_if_unsettled") and not is_acknowledged_late(app, task):
        log.warning(
            "Runs of the schedule %s can overlap despite skip_if_unsettled, because %s is acknowledged when it "
            "starts. Set acks_late on the task.",
            *(name, signature.task),
        )
    times = {
        "eta": options.get("countdown") or options.get("eta"),
        "expires": options.get("expires", getattr(task, "expires", None)),
    }
    durations_ms = {each: milliseconds(float(value) * 1000) for each, value in times.items() if isinstance(value, Real)}
    headers = {DURATION_HEADERS[each]: str(ms) for each, ms in durations_ms.items()} | arguments.get("headers", {})
    own_headers = dict(options.get("headers") or {})
    planned = []

    def collect(topic: str, *, message: dict[str, Any], ttl_ms: int | None, **placement: Any) -> None:
        if "task" not in message["headers"]:
            raise ValueError("a scheduled task needs task_protocol 2")
        if any(message["headers"].get(each) and value is None for each, value in times.items()):
            raise ValueError("the task's class sets a time when it is sent; use the option countdown or expires")
        recurring = _recurring(name, message, own_headers, options.keys() - {"reply_to"})
        recurring["headers"] |= dict.fromkeys(durations_ms)
        # The cluster drops the runs that pile up while no worker takes them.
        ttl_ms = max(durations_ms["expires"], 1) if "expires" in durations_ms else ttl_ms
        planned.append(
            _Planned(topic, name, recurring, {**arguments, **placement, "headers": headers or None, "ttl_ms": ttl_ms})
        )

    # Tracers add to the dictionary of headers that they are given.
    added = {
        "headers": dict(own_headers),
        "add_to_parent": False,
        "event_dispatcher": _NO_EVENTS,
        SCHEDULE_OPTION: collect,
    }
    overriding = [each for each in type(task).__mro__ if "apply_async" in vars(each) and each is not Task]
    if overriding:
        text = "The runs of the schedule %s are sent by the cluster, so %s.apply_async can't guard or change each one."
        if calls_class is None:
            calls_class = not any(each.__module__.partition(".")[0] in _LOCKING_PACKAGES for each in overriding)
            if calls_class:
                text += f" It is called once now; if it takes a lock, set the option {_CALLS_CLASS} to False."
        log.warning(text, name, overriding[0].__name__)
    if overriding and calls_class is False:
        Task.apply_async(task, signature.args, signature.kwargs, **{**options, **added})
    else:
        signature.apply_async(**added)
    if not planned:
        raise ValueError(f"the class of the task {signature.task} did not send it")
    return planned


def _recurring(
    name: str, message: Mapping[str, Any], own_headers: Iterable[str], own_options: Iterable[str]
) -> dict[str, Any]:
    """Returns the message without what Celery, a signal's receiver or a tracer has added for this one call."""
    kept, properties = {*_KEPT_HEADERS, *own_headers}, {*_KEPT_PROPERTIES, *own_options}
    if others := sorted(each for each in message["headers"].keys() - kept if not _OF_ONE_CALL.fullmatch(each)):
        log.warning(
            "The schedule %s leaves out the headers %s, which were added while the task was sent. If every run needs "
            "them, give them in the option 'headers'.",
            *(name, ", ".join(others)),
        )
    return {
        **message,
        "headers": {each: value for each, value in message["headers"].items() if each in kept},
        "properties": {each: value for each, value in message["properties"].items() if each in properties},
    }


def _timing_of_text(app: Any, name: str, cron: str, time_zone: str | None) -> dict[str, Any]:
    day_fields = cron.split()[2::2]
    if day_fields and not any(field.startswith(("*", "?")) for field in day_fields):
        log.warning(
            "The schedule %s runs on the days that match either day field of %r, as cron does. For Celery's rule, "
            "by which both must match, pass a crontab.",
            *(name, cron),
        )
    now = datetime.now(UTC)
    seasons = (now + timedelta(days) for days in (0, 120, 240))
    if time_zone is None and any(each.astimezone(app.timezone).utcoffset() for each in seasons):
        log.warning(
            "The schedule %s runs in UTC, and not in the application's time zone %s. Name the one that you mean as "
            "time_zone, or pass a crontab.",
            *(name, app.timezone),
        )
    return {"cron": cron, "time_zone": time_zone}


def _warn_of_settings(config: Any) -> None:
    if config.beat_scheduler != "celery.beat:PersistentScheduler":
        log.warning("Only beat_schedule is carried over, and no entry that %s keeps itself.", config.beat_scheduler)
    if (config.beat_cron_starting_deadline or 0) > LATE_S_MAX:
        log.warning(
            "A crontab's run is left out once an outage has made it later than the nodes' schedule_late_ms_max, a "
            "minute by default. Set that to %d to keep beat_cron_starting_deadline.",
            config.beat_cron_starting_deadline * 1000,
        )


def _warn_of_twins(planned: Sequence[_Planned], existing: Iterable[Schedule], names: Any) -> None:
    """Warns of a schedule with the same name and task in another queue, as a changed route leaves it."""
    places = {(each.topic, each.name) for each in planned}
    tasks = {each.name: each.message["headers"]["task"] for each in planned}
    for other in existing:
        match other.message:
            case {"headers": {"task": task}, "properties": {"delivery_info": {"routing_key": str(queue)}}} if (
                tasks.get(other.schedule) == task
                and (other.topic, other.schedule) not in places
                and names.topic_of(queue) == other.topic  # Otherwise it is in another virtual host.
            ):
                log.warning(
                    "The task %s also has a schedule of the same name in another queue, so it runs twice. If its "
                    "route has changed, run `falconq schedule delete %s %s`.",
                    *(task, other.topic, other.schedule),
                )
