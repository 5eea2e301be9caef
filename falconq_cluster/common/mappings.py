"""The shape of a topic file's mappings, for the client that reads the file and the node that applies it."""

from typing import Any

from falconq_cluster.common.errors import quoted


def is_in_message(path: tuple[str, ...]) -> bool:
    """Returns whether these keys lead to a schedule's message, or into it."""
    return path[2:3] == ("schedules",) and path[4:5] == ("message",)


def as_mapping(value: object, what: str, example: str = "{name: value}") -> dict[str, Any]:
    """Returns a copy of a mapping, which may be empty. Raises: ValueError for any other value."""
    if value is None or isinstance(value, dict):
        return dict(value or {})
    raise ValueError(f"{what} must be a mapping such as {example}, not {_described(value)}")


def _described(value: object) -> str:
    if isinstance(value, str):
        return quoted(value)
    return "a list" if isinstance(value, list) else "a single value"
