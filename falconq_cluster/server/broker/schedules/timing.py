"""Computes when schedules run. All times are in milliseconds since 1970.

Cron expressions follow Debian's cron, also on the days when the clocks change: a fixed time that the clocks skip runs
right after the gap, and one that they repeat runs once. An expression whose minute or hour begins with `*` runs
whenever the clock matches.

Each time is found in a bounded number of steps, and whatever goes wrong is a `FalconQError`.
"""

import re
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import count
from zoneinfo import ZoneInfo

from falconq_cluster.common.errors import FalconQError, bad_field, quoted
from falconq_cluster.server.broker.schedules.cron import bad_cron, is_fixed_time, local_times
from falconq_cluster.server.machine.commands.schedules import Timing

STEPS_MAX = 3000
"""At most this many local times are tried for one run. No clock changes by more than a day, which is 1,440 minutes."""
_ZONE_NAME = re.compile(r"[A-Z][A-Za-z0-9_+-]*(/[A-Za-z0-9][A-Za-z0-9_+-]*){0,2}")
"""The allowed form of a time zone's name.

`ZoneInfo` opens the name as a file, so this rejects `localtime`, whose zone differs between machines, and Python's
package files.
"""


def runs_after(timing: Timing, after_ms: int, *, anchor_ms: int) -> Iterator[int]:
    """Yields the times of the runs after this one. Intervals are counted from `anchor_ms`. Raises: bad_request."""
    if timing.every_ms:
        yield from count(after_ms + timing.every_ms - (after_ms - anchor_ms) % timing.every_ms, timing.every_ms)
        return
    zone, steps = _zone(timing.time_zone), 0
    try:
        for at_s in _instants(timing.cron, zone, after_ms // 1000):
            if at_s is not None and at_s * 1000 > after_ms:
                steps, after_ms = 0, at_s * 1000
                yield after_ms
            elif (steps := steps + 1) > STEPS_MAX:
                raise bad_cron(timing.cron, f"has no next time within {STEPS_MAX} steps")
    except FalconQError:
        raise
    except Exception as error:  # The leader runs this code, so an uncaught error would stop each new leader in turn.
        raise bad_cron(timing.cron, f"has no next time that can be computed: {type(error).__name__}") from error


def first_run_ms(timing: Timing, now_ms: int) -> int:
    """Returns when a new schedule first runs. Raises: bad_request, also if that is never."""
    at_ms = next(runs_after(timing, now_ms, anchor_ms=now_ms), None)
    if at_ms is None:
        raise bad_cron(timing.cron, "names a date that never comes")
    return at_ms


def _instants(expression: str, zone: ZoneInfo, after_s: int) -> Iterator[int | None]:
    """Yields the runs' times in seconds, in order, from about `after_s` on.

    A match in an hour that the clocks skip yields None, unless the expression names fixed times.
    """
    start, is_fixed = datetime.fromtimestamp(after_s, zone).replace(tzinfo=None, fold=0), is_fixed_time(expression)
    if not is_fixed:
        # When the clocks go back, an hour occurs twice. If `after_s` is in its first occurrence, start the search
        # earlier, because the matches that have passed will occur again.
        start -= timedelta(seconds=_readings(start, zone)[1] - after_s)
    second_pass: deque[int] = deque()
    for local in local_times(expression, start):
        first_s, second_s = _readings(local, zone)
        if first_s > second_s:
            yield _end_of_gap(zone, second_s, first_s) if is_fixed else None
            continue
        while second_pass and second_pass[0] < first_s:
            yield second_pass.popleft()
        yield first_s
        if first_s < second_s and not is_fixed:
            second_pass.append(second_s)


def _readings(local: datetime, zone: ZoneInfo) -> tuple[int, int]:
    """Returns a local time as two Unix times: by the zone's offset before a change of the clocks, and after it.

    They are equal for most times. The first is lower for a time that is repeated, and higher for one that is skipped
    (PEP 495).
    """
    return round(local.replace(tzinfo=zone, fold=0).timestamp()), round(local.replace(tzinfo=zone, fold=1).timestamp())


def _end_of_gap(zone: ZoneInfo, before_s: int, after_s: int) -> int:
    """Returns the second at which the clocks change between these two."""
    offset = datetime.fromtimestamp(after_s, zone).utcoffset()
    seconds = range(before_s, after_s + 1)
    return seconds[
        bisect_left(seconds, True, key=lambda each: datetime.fromtimestamp(each, zone).utcoffset() == offset)
    ]


@lru_cache(maxsize=1024)
def _zone(name: str) -> ZoneInfo:
    error = bad_field("timeZone", f"the time zone {quoted(name)} is not known; use a name such as Europe/Berlin or UTC")
    if _ZONE_NAME.fullmatch(name) is None:
        raise error
    try:
        return ZoneInfo(name)
    except Exception as cause:  # `ZoneInfo` opens files and imports packages by this name, which can fail in many ways.
        raise error from cause
