"""Converts the settings of topics and consumers from what people type to what the HTTP API takes.

Every scalar arrives as the text that was typed, from an argument or from a YAML file. The setting's name decides what
the text means, so a level named `010` or `on` stays a name, while `30s` becomes milliseconds.
"""

import json
import re
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from falconq_cluster.common.errors import quoted
from falconq_cluster.common.units import parse_duration_ms, parse_number, parse_rate, parse_retention, parse_size

POSITIONS = "earliest, latest, offset:17, or a time such as 2026-01-31T12:00:00Z"
_WORDS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
_CHOICES = frozenset({"policy", "overflow", "ordering", "consumerStart", "fairness"})


def settings_of_arguments(words: Sequence[str]) -> dict[str, Any]:
    """Converts `name=value` arguments, whose values are text or JSON. Raises ValueError."""
    pairs = []
    for word in words:
        name, equals, text = word.partition("=")
        if not (name and equals):
            raise ValueError(f"{quoted(word)} is not a setting; write name=value, such as partitions=4")
        value: object = None if text == "null" else text
        if text.lstrip().startswith(("{", "[", '"')):
            try:
                value = json.loads(text, parse_int=str, parse_float=str, object_pairs_hook=_without_repeats)
            except (ValueError, RecursionError) as error:
                raise ValueError(f"the value of {name} is not valid JSON: {error}") from error
        pairs.append((name, value))
    return converted(_without_repeats(pairs))


def _without_repeats(pairs: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    found = {}
    for name, value in pairs:
        if name in found:
            raise ValueError(f"{quoted(name)} is given twice")
        found[name] = value
    return found


def converted(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings with JSON values. Raises ValueError, which names the setting."""
    result = {}
    for name, value in settings.items():
        try:
            result[name] = _convert(name, value)
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from error
        except RecursionError:
            raise ValueError(f"{name}: it is nested too deeply") from None
    return result


def _convert(name: str, value: Any) -> Any:
    if isinstance(value, dict):
        if name in ("weights", "overdueAfterMs"):  # Their keys are names of levels, not of settings.
            return {level: _convert(name, each) for level, each in value.items()}
        return converted(value)
    if not isinstance(value, str) or name in ("deadLetterTopic", "defaultPriority"):
        return value
    if name == "levels":
        return [level.strip() for level in value.split(",")]
    if name == "retention":
        return parse_retention(value)
    if name in ("rate", "ratePerKey"):
        return parse_rate(value)
    if name == "scheduler":
        return converted({"policy": value})
    if name == "start":
        return parse_position(value)
    if name == "time":
        return parse_time(value)
    if name == "ms" or name.endswith("Ms"):
        return parse_duration_ms(value)
    if "bytes" in name.lower():
        return parse_size(value)
    if name in _CHOICES:
        return value.lower()
    number = parse_number(value)
    if number is not None:
        return int(number) if number == int(number) else float(number)
    return _WORDS.get(value.lower(), value)


def parse_position(text: str) -> str | dict[str, Any]:
    """Returns a position in a topic in the form that the HTTP API takes. Raises ValueError."""
    if text.lower() in ("earliest", "latest"):
        return text.lower()
    if offset := re.fullmatch(r"(?:offset:)?([0-9]{1,19})", text):
        return {"offset": int(offset[1])}
    if re.match(r"time:|[0-9]{4}-", text):
        return {"time": parse_time(text.removeprefix("time:"))}
    raise ValueError(f"{quoted(text)} is not a position; write {POSITIONS}")


def is_stream_offset(text: str) -> bool:
    """Whether the text begins like an offset of a topic's stream. Only a node can tell whether it is valid."""
    return re.match(r"[0-9]{19}_", text) is not None


def parse_reader_position(text: str) -> str | dict[str, Any]:
    """Works like `parse_position`, and also takes an offset of the topic's stream."""
    return {"streamOffset": text} if is_stream_offset(text) else parse_position(text)


def parse_time(text: str) -> str:
    """Returns a time in UTC, spelled as nodes spell it, so that equal times are equal strings. Raises ValueError."""
    try:
        time = datetime.fromisoformat(text.strip().upper())
        if time.tzinfo is not None:
            return time.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    except ValueError, OverflowError:
        pass
    raise ValueError(f"{quoted(text)} is not a time with a time zone, such as 2026-01-31T12:00:00Z")


def priority_among(levels: Sequence[str], typed: str | None) -> str | int | None:
    """Digits are the number of a level, unless the topic has a level with that name."""
    if typed is None or typed in levels or not (typed.isascii() and typed.isdigit()):
        return typed and typed.strip('"')
    return int(typed)
