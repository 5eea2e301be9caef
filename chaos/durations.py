"""Reads the durations of Chaos Mesh's files."""

import durationpy


def duration(text: str) -> float:
    """Converts a Go duration, such as 1m30s, to seconds. Raises: ValueError."""
    try:
        return durationpy.from_str(text).total_seconds()
    except ValueError as error:
        raise ValueError(f"{text!r} is not a duration; write one such as 1m30s") from error
