"""Converts the arguments of requests: keys, durations, points in time and settings."""

import math
import time
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from email.utils import mktime_tz, parsedate_tz
from typing import Any, overload
from uuid import UUID

from falconq_cluster.client.typed.encoding import checked
from falconq_cluster.common.units import parse_duration_ms, parse_number

Duration = int | float | timedelta | str
"""A number in the unit that the argument's name ends with, a `timedelta`, or a text with a unit such as "2m"."""
Moment = datetime | str
"""A `datetime` with a time zone, or an RFC 3339 string."""
Key = str | int | UUID
"""A partition key or an idempotency key. A number or a UUID stands for its text."""
DELAY_MS_MAX = 365 * 86_400_000
"""A year is the longest delay that the cluster accepts."""


def key_text(key: Key | None) -> str | None:
    return str(key) if isinstance(key, int | UUID) else key


@overload
def milliseconds(value: Duration) -> int: ...
@overload
def milliseconds(value: None) -> None: ...
def milliseconds(value: Duration | None) -> int | None:
    """Returns whole milliseconds, rounded up so that a short duration does not become 0. Raises: ValueError."""
    if value is None or type(value) is int:
        return value
    if isinstance(value, str):
        if parse_number(value) is not None:
            raise ValueError(f"the duration {value!r} needs a unit, such as 500ms, 30s or 2m")
        return parse_duration_ms(value)
    if isinstance(value, timedelta):
        value = value / timedelta(milliseconds=1)
    if not isinstance(value, float):
        return value
    if not math.isfinite(value):
        raise ValueError(f"a duration must be finite, not {value}")
    return math.ceil(round(value, 4))  # The inner rounding keeps 1.1 * 1000 at 1100.


def delay_in_ms(value: Duration | None) -> int | None:
    """Like `milliseconds`, but a delay that has just passed, such as a deadline minus now, is 0."""
    ms = milliseconds(value)
    return max(ms, 0) if type(ms) is int else ms


def seconds(value: Duration) -> float:
    if isinstance(value, str):
        return milliseconds(value) / 1000
    return value.total_seconds() if isinstance(value, timedelta) else value


def retry_after_s(header: str) -> float | None:
    """Reads `Retry-After`, which is a number of seconds or a date (RFC 9110, section 10.2.3), or else returns None."""
    if (number := parse_number(header)) is not None:
        return max(float(number), 0)
    try:
        date = parsedate_tz(header)
        return None if date is None else max(mktime_tz(date) - time.time(), 0)
    except ValueError, OverflowError:
        return None


def rfc3339(value: Moment | None) -> str | None:
    """Returns the time as nodes read it. Raises: ValueError for a `datetime` without a time zone."""
    if not isinstance(value, datetime):
        return value
    if value.utcoffset() is None:
        raise ValueError(f"the time {value} has no time zone; use datetime.now(UTC) or .astimezone()")
    return value.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def setting(value: Any) -> Any:
    """Converts the times in settings, at any depth. Raises: ValueError, TypeError."""
    if isinstance(value, Mapping):
        return {name: setting(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [setting(each) for each in value]
    if isinstance(value, timedelta):
        return milliseconds(value)
    if isinstance(value, datetime):
        return rfc3339(value)
    checked(value)
    return int(value) if isinstance(value, float) and value.is_integer() else value
