"""Query string validation against the parameters that a route declares.

- An undeclared or repeated parameter is refused by name.
- A handler can read only declared parameters.
- Bounds and choices come from the declaration; headers with numbers use the same reader.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from urllib.parse import parse_qsl

from falconq_cluster.common.errors import QUOTED_CHARS_MAX, FalconQError, bad_field, quoted
from falconq_cluster.common.units import parse_duration_ms, parse_number
from falconq_cluster.server.gateway.declarations import NUMBER_MAX, Choice, Name, Number, Parameter, Time
from falconq_cluster.server.gateway.parsing.fields import read_name

QUERY_PARAMETERS_MAX = 20

_DIGITS = re.compile(r"[0-9]{1,19}", re.ASCII)
_RFC3339 = re.compile(r"\d{4}-\d\d-\d\d[Tt ]\d\d:\d\d:\d\d(\.\d{1,9})?([Zz]|[+-]\d\d:?\d\d)", re.ASCII)
"""RFC 3339, also with a space for the T as Python prints it, and without the zone's colon as `date +%z` prints it."""
_SPACE_FOR_PLUS = re.compile(r" (?=\d\d:?\d\d$)", re.ASCII)


class Query:
    """The parameters of one query string. Unknown and repeated parameters are refused."""

    def __init__(self, text: str, known: Sequence[Parameter]) -> None:
        self._known = known
        self._values: dict[str, str] = {}
        if not text:
            return
        try:
            pairs = parse_qsl(text, keep_blank_values=True, errors="strict", max_num_fields=QUERY_PARAMETERS_MAX)
        except ValueError as error:
            message = f"the query string has more than {QUERY_PARAMETERS_MAX} parameters or isn't UTF-8"
            raise FalconQError("bad_request", message) from error
        names = [parameter.name for parameter in known]
        for name, value in pairs:
            if name not in names:
                allowed = f"the parameters are {', '.join(names)}" if names else "this route has no parameters"
                message = f"parameter {quoted(name)} is not known; {allowed}"
                raise bad_field(name[:QUOTED_CHARS_MAX], message, code="unknown_field")
            if name in self._values:
                raise bad_field(name, f"parameter '{name}' appears more than once; give it one value")
            self._values[name] = value

    def _value(self, parameter: Parameter) -> str | None:
        assert parameter in self._known, f"parameter '{parameter.name}' is read here and not declared"
        return self._values.get(parameter.name)

    def has(self, parameter: Parameter) -> bool:
        """Whether the parameter is present, which it can be only on routes that declare it."""
        return parameter.name in self._values

    def given(self, parameters: Sequence[Parameter]) -> dict[str, str]:
        """Returns the raw values of those of these parameters that are present, in the order of the request."""
        names = {parameter.name for parameter in parameters}
        return {name: value for name, value in self._values.items() if name in names}

    def text(self, parameter: Parameter) -> str | None:
        """Returns the raw value, or None if it is absent."""
        return self._value(parameter)

    def required_name(self, parameter: Name) -> str:
        """Returns a valid name. Raises: bad_request if it is absent or invalid."""
        value = self.name(parameter)
        if value is None:
            name = parameter.name
            text = f"parameter '{name}' is missing; add it to the query, for example ?{name}={parameter.example}"
            raise bad_field(name, text)
        return value

    def name(self, parameter: Name) -> str | None:
        """Returns a valid name, or None if it is absent. Raises: bad_request."""
        value = self._value(parameter)
        return None if value is None else read_name(value, parameter.name)

    def number(self, parameter: Number) -> int | None:
        """Returns a whole number within bounds, or None if it is absent. Raises: bad_request."""
        value = self._value(parameter)
        return None if value is None else read_number(value, parameter)

    def number_or_default(self, parameter: Number) -> int:
        """Returns a whole number within bounds, or the default if it is absent. Raises: bad_request."""
        assert parameter.default is not None, f"parameter '{parameter.name}' has no default"
        number = self.number(parameter)
        return parameter.default if number is None else number

    def choice(self, parameter: Choice) -> str:
        """Returns the given choice, or the first choice if it is absent. Raises: bad_request."""
        choices = parameter.choices
        value = self._value(parameter)
        if value is None:
            return choices[0]
        if value not in choices:
            raise bad_field(
                parameter.name,
                f"parameter '{parameter.name}' is {quoted(value)}; it must be one of {', '.join(choices)}",
            )
        return value

    def time_ms(self, parameter: Time) -> int | None:
        """Returns an RFC 3339 time in milliseconds since 1970, or None if it is absent. Raises: bad_request."""
        name, value = parameter.name, self._value(parameter)
        if value is None:
            return None
        return read_query_time_ms(value, name)


def read_query_time_ms(value: str, name: str) -> int:
    """Reads a time from a query string, where the unencoded plus sign of a zone arrives as a space."""
    return read_time_ms(_SPACE_FOR_PLUS.sub("+", value), name, shown_value=value)


def read_time_ms(text: str, name: str, *, shown_value: str | None = None) -> int:
    """Converts an RFC 3339 time to milliseconds since 1970. Raises: bad_request."""
    if _RFC3339.fullmatch(text):
        try:
            return max(0, round(datetime.fromisoformat(text.upper()).timestamp() * 1000))
        except ValueError, OverflowError:
            pass
    value = quoted(text if shown_value is None else shown_value)
    raise bad_field(name, f"'{name}' is {value}; write an RFC 3339 time such as 2026-01-31T12:00:00Z")


def read_number(value: str, parameter: Number) -> int:
    """Returns a whole number within the parameter's bounds. Raises: bad_request."""
    name, least, most = parameter.name, parameter.least, parameter.most
    number = int(value) if _DIGITS.fullmatch(value) else None
    if number is None and name.endswith("Ms") and parse_number(value) is None:
        with suppress(ValueError):
            number = parse_duration_ms(value)
    if number is None or not least <= number <= most:
        limits = f"from {least} to {most}" if most < NUMBER_MAX else f"of at least {least}"
        raise bad_field(name, f"'{name}' is {quoted(value)}; it must be a whole number {limits}")
    return number
