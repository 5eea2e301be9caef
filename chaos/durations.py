"""Reads the durations of Chaos Mesh's files."""

from __future__ import annotations

import re

UNITS = {"ns": 1e-9, "us": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}
DURATION = re.compile(r"([0-9.]+)(ns|us|ms|s|m|h)")


def duration(text: str) -> float:
    """Converts a Go duration, such as 1m30s, to seconds. Raises: ValueError."""
    sign, rest = (-1.0, text[1:]) if text.startswith("-") else (1.0, text.removeprefix("+"))
    parts = DURATION.findall(rest)
    if not parts or "".join(number + unit for number, unit in parts) != rest:
        raise ValueError(f"{text!r} is not a duration; write one such as 1m30s")
    return sign * sum(float(number) * UNITS[unit] for number, unit in parts)
