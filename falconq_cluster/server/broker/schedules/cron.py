"""Cron expressions, as local times without a zone.

cronsim parses an expression and finds its matches. It never gets a time zone, because its arithmetic assumes that
clocks change by whole hours, and can loop forever where they don't.
"""

import re
from collections.abc import Iterator
from datetime import datetime

from cronsim import CronSim, CronSimError

from falconq_cluster.common.errors import FalconQError, bad_field, quoted

_SHORTHANDS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_FIELDS = ("minute", "hour", "day of the month", "month", "day of the week")
_VALUES = ((0, 59), (0, 23), (1, 31), (1, 12), (0, 7))
"""The lowest and the highest value of each field."""
_CYCLES = (60, 24, 31, 12, 7)
_NAMES = {
    **{name: number for number, name in enumerate(("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"))},
    **{
        name: number
        for number, name in enumerate(
            ("JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"), start=1
        )
    },
}
_UP_TO_SUNDAY = re.compile(r"\b(MON|TUE|WED|THU|FRI|SAT|[1-7])-(?:SUN|0)\b")
_RANGE = re.compile(r"\b([0-9]{1,2}|[A-Z]{3})-([0-9]{1,2}|[A-Z]{3})\b")
_STEP = re.compile(r"/([0-9]+)")
_ZONE = re.compile(r"(?:^|\s)(?:CRON_)?TZ=|\s(?:UTC|[A-Za-z]{4,}/[A-Za-z]\S*)$")


def local_times(expression: str, after: datetime) -> Iterator[datetime]:
    """Returns the matches after this local time, in order. They end after 50 years without one. Raises: bad_request."""
    fields = _fields_of(expression)
    try:
        return CronSim(" ".join(fields), after)
    except CronSimError as error:
        for position, field in enumerate(fields):
            try:
                CronSim(" ".join(field if each == position else "*" for each in range(len(_FIELDS))), after)
            except CronSimError:
                written = expression.split()[position]
                text = f"has {quoted(written)} as its {_FIELDS[position]}, which is not valid"
                raise bad_cron(expression, f"{text}; {_advice(position, field)}") from error
        raise bad_cron(expression, "names a date that never comes") from error


def is_fixed_time(expression: str) -> bool:
    """Whether it names times of the day, because neither its minute nor its hour begins with `*`."""
    return not any(field.startswith("*") for field in _fields_of(expression)[:2])


def check_steps(expression: str) -> None:
    """Raises: bad_request if a valid expression has a step such as `*/90`, which can't mean what it says."""
    if warnings := warnings_of(expression):
        raise bad_cron(expression, f"has a step that is too long: {warnings[0]}")


def warnings_of(expression: str) -> list[str]:
    """Describes each step of a valid expression that exceeds its field. Only a stored schedule can have one."""
    return [
        f"a step begins again in each cycle of the {name}, so {quoted(field)} matches only its first value; "
        "use 'everyMs' for a longer interval"
        for name, field, cycle in zip(_FIELDS, expression.split(), _CYCLES, strict=False)
        if any(int(step) > cycle for step in _STEP.findall(field))
    ]


def bad_cron(expression: str, text: str) -> FalconQError:
    return bad_field("cron", f"the cron expression {quoted(expression)} {text}")


def _fields_of(expression: str) -> list[str]:
    """Returns the five fields, in the spelling that cronsim takes."""
    fields = _SHORTHANDS.get(expression.lower(), expression).upper().split()
    if _ZONE.search(expression.strip()):
        raise bad_cron(expression, "names a time zone; remove it there, and put it in the field 'timeZone'")
    if len(fields) != len(_FIELDS):
        advice = f"write the {', '.join(_FIELDS)}, such as '30 2 * * MON-FRI', or one of {', '.join(_SHORTHANDS)}"
        if len(fields) == len(_FIELDS) + 1 or expression.lower().startswith("@every"):
            advice += ". An interval or seconds need 'everyMs', and a zone goes in 'timeZone'"
        raise bad_cron(expression, f"does not have five fields; {advice}")
    minute, hour, day, month, weekday = fields
    return [
        minute,
        hour,
        "*" if day == "?" else day,
        month,
        "*" if weekday == "?" else _UP_TO_SUNDAY.sub(r"\1-7", weekday),
    ]


def _advice(position: int, field: str) -> str:
    lowest, highest = _VALUES[position]
    for first, last in _RANGE.findall(field):
        start, end = (int(each) if each.isdigit() else _NAMES.get(each, -1) for each in (first, last))
        if lowest <= end < start <= highest:
            return f"a range can't wrap around, so write '{start}-{highest},{lowest}-{end}'"
    return f"its values are {lowest} to {highest}, in lists such as '1,3', ranges such as '1-5' and steps such as '*/2'"
