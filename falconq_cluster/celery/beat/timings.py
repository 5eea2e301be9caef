"""Translates Celery's schedule objects into the timing of a schedule, or says why that is not possible.

The same five fields mean something else in Celery and in cron, so the translation starts from the sets of numbers that
Celery has parsed. Above all, Celery needs both day fields to match. Cron needs either, unless one begins with `*`.
"""

from collections.abc import Set as AbstractSet
from datetime import UTC, timedelta, tzinfo
from itertools import groupby
from typing import Any

from celery import schedules

from falconq_cluster.client.calls.values import milliseconds

EVERY_MS_MIN = 1000
MINUTES, HOURS, DAYS, MONTHS, WEEKDAYS = range(60), range(24), range(1, 32), range(1, 13), range(7)
SUNDAY = 0
_METHODS_OF_TIMING = ("is_due", "remaining_estimate", "remaining_delta", "now")


def timing_of(schedule: Any, time_zone: str | None = None) -> dict[str, Any]:
    """Returns the arguments of `Client.put_schedule` for a `crontab` or an interval. Raises: ValueError."""
    kind = next((each for each in (schedules.crontab, schedules.schedule) if isinstance(schedule, each)), None)
    if kind is None or any(getattr(type(schedule), name, 0) != getattr(kind, name, 0) for name in _METHODS_OF_TIMING):
        raise ValueError(f"the cluster can't compute the times of a {type(schedule).__name__}")
    if schedule.nowfun is not None:
        raise ValueError("the cluster can't call its nowfun")
    if kind is schedules.crontab:
        cron = cron_of(schedule)
    elif schedule.relative and schedule.run_every >= timedelta(minutes=1):
        cron = _cron_of_rounded(schedule.run_every)
    elif (every_ms := milliseconds(schedule.run_every)) >= EVERY_MS_MIN:
        return {"every_ms": every_ms}
    else:
        raise ValueError("its interval is shorter than a second")
    return {"cron": cron, "time_zone": time_zone or zone_name(schedule.tz)}


def zone_name(zone: tzinfo) -> str:
    """Returns the IANA name of a zone of zoneinfo or pytz. Raises: ValueError."""
    name = "UTC" if zone is UTC else getattr(zone, "key", None) or getattr(zone, "zone", None)
    if not isinstance(name, str) or name == "localtime":
        raise ValueError("its time zone has no name; set Celery's timezone to one such as Europe/Berlin")
    return name


def cron_of(crontab: Any) -> str:
    """Returns the cron expression that matches the same minutes. Raises: ValueError."""
    if not all((crontab.minute, crontab.hour, crontab.day_of_week)):
        raise ValueError("its crontab has an empty field, and would never run")
    days, weekdays = _day_fields(crontab.day_of_month, crontab.day_of_week)
    return f"{_time_fields(crontab.minute, crontab.hour)} {days} {_field(crontab.month_of_year, MONTHS)} {weekdays}"


def _time_fields(minutes: AbstractSet[int], hours: AbstractSet[int]) -> str:
    """When the clocks change, Celery runs each time of the day once. Cron does so unless a field begins with `*`."""
    minute, hour = _field(minutes, MINUTES), _field(hours, HOURS)
    return f"{minute} *" if hour == "*" else f"{minute.replace('*', '0-59')} {hour.replace('*', '0-23')}"


def _day_fields(days: AbstractSet[int], weekdays: AbstractSet[int]) -> tuple[str, str]:
    """Returns the two day fields, of which one begins with `*` so that both must match."""
    plain = _field(days, DAYS), _field(weekdays, WEEKDAYS)
    if any(field.startswith("*") for field in plain):
        return plain
    weeks = {_week_of(day) for day in days}
    in_these_weeks = ",".join(f"{weekday}#{week}" for weekday in sorted(weekdays) for week in sorted(weeks))
    if days == {day for day in DAYS if _week_of(day) in weeks}:
        return "*", in_these_weeks
    # `*/7` is only Sunday, and `*/31` only the first day, which is in no week but the first.
    if SUNDAY in weekdays:
        return plain[0], f"*/7,{plain[1]}"
    if 1 in days:
        return f"*/31,{plain[0]}", plain[1]
    if 1 not in weeks:
        return f"*/31,{plain[0]}", in_these_weeks
    raise ValueError(
        f"no cron expression matches only the days {plain[0]} that are also the weekdays {plain[1]}; "
        "leave out day_of_week, and let the task check it"
    )


def _week_of(day: int) -> int:
    return (day + 6) // 7


def _field(values: AbstractSet[int], whole: range) -> str:
    if values == set(whole):
        return "*"
    ordered = sorted(values)
    step = ordered[1] - ordered[0] if len(ordered) > 1 else 0
    if step and len(whole) % step == 0 and ordered == list(whole[::step]):
        return f"*/{step}"
    runs = ([value for _, value in run] for _, run in groupby(enumerate(ordered), lambda each: each[1] - each[0]))
    return ",".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)


def _cron_of_rounded(interval: timedelta) -> str:
    """With `relative`, Celery rounds the end of each interval down to a whole day, hour or minute."""
    if interval.days == 1:
        return "0 0 * * *"
    hours, minutes = interval // timedelta(hours=1), interval // timedelta(minutes=1)
    if hours and len(HOURS) % hours == 0:
        return f"{_time_fields({0}, set(HOURS[::hours]))} * * *"
    if not hours and len(MINUTES) % minutes == 0:
        return f"{_field(set(MINUTES[::minutes]), MINUTES)} * * * *"
    raise ValueError("its relative interval does not divide an hour or a day; use a crontab, or remove 'relative'")
