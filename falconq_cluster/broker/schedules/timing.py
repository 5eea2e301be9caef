"""Computes when schedules run. All times are in milliseconds since 1970.

Cron expressions follow Debian's cron, also on the days when the clocks change: a fixed time in the skipped hour runs
right after that hour, and one in the repeated hour runs once. An expression whose minute or hour begins with `*` runs
whenever the clock matches.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import datetime
from functools import lru_cache
from itertools import count
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from falconq_cluster.errors import bad_field, quoted
from falconq_cluster.machine.commands.schedules import Timing

_SHORTHANDS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}
_FIELDS = ("minute", "hour", "day of the month", "month", "day of the week")
_ZONE_NAME = re.compile(r"[A-Z][A-Za-z0-9_+-]*(/[A-Za-z0-9_+-]+){0,2}")
"""This leaves out files such as `localtime`, which mean another zone on each machine."""


def runs_after(timing: Timing, after_ms: int, *, anchor_ms: int) -> Iterator[int]:
    """Yields the times of the runs after this one. Intervals are counted from `anchor_ms`. Raises: bad_request."""
    if timing.every_ms:
        yield from count(after_ms + timing.every_ms - (after_ms - anchor_ms) % timing.every_ms, timing.every_ms)
        return
    for local in _parsed(timing.cron, datetime.fromtimestamp(after_ms // 1000, _zone(timing.time_zone))):
        # In the repeated hour, a fixed time may have passed already. In the skipped one, several fall together.
        if (at_ms := round(local.timestamp()) * 1000) > after_ms:
            yield (after_ms := at_ms)


def first_run_ms(timing: Timing, now_ms: int) -> int:
    """Returns when a new schedule first runs. Raises: bad_request, also if that is never."""
    at_ms = next(runs_after(timing, now_ms, anchor_ms=now_ms), None)
    if at_ms is None:
        raise bad_field("cron", f"the cron expression {quoted(timing.cron)} names a date that never comes")
    return at_ms


def _parsed(expression: str, start: datetime) -> CronSim:
    fields = _SHORTHANDS.get(expression.lower(), expression).split()
    text = f"the cron expression {quoted(expression)}"
    if len(fields) != len(_FIELDS):
        advice = f"write the {', '.join(_FIELDS)}, such as '30 2 * * MON-FRI', or one of {', '.join(_SHORTHANDS)}"
        raise bad_field("cron", f"{text} does not have five fields; {advice}")
    try:
        return CronSim(" ".join(fields), start)
    except CronSimError as error:
        for position, (name, field) in enumerate(zip(_FIELDS, fields, strict=True)):
            if not _is_valid_field(position, field, start):
                raise bad_field("cron", f"{text} has {quoted(field)} as its {name}, which is not valid") from error
        raise bad_field("cron", f"{text} names a date that never comes") from error


def _is_valid_field(position: int, field: str, start: datetime) -> bool:
    try:
        CronSim(" ".join(field if each == position else "*" for each in range(len(_FIELDS))), start)
    except CronSimError:
        return False
    return True


@lru_cache(maxsize=1024)
def _zone(name: str) -> ZoneInfo:
    error = bad_field("timeZone", f"the time zone {quoted(name)} is not known; use a name such as Europe/Berlin or UTC")
    if _ZONE_NAME.fullmatch(name) is None:
        raise error
    try:
        return ZoneInfo(name)
    except (KeyError, ValueError, OSError) as cause:
        raise error from cause
