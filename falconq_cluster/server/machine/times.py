"""The types of stored times. Each is a plain integer, annotated with how a move to another shard changes it.

Elapsed time is a clock for durations that each shard counts for itself (P11), so a move shifts it by the difference
between the two shards. Log times are close to the wall clock in every shard, so they stay as they are, and so do
durations.
"""

from collections.abc import Callable
from functools import cache
from operator import add
from typing import Annotated, Any, NamedTuple, get_args, get_origin, get_type_hints

from msgspec import Struct
from msgspec.structs import replace

Shift = Callable[[Any, int], Any]
"""A function of (value, milliseconds) that returns the value with all its elapsed times made that much later."""


class TimeKind(NamedTuple):
    name: str
    shift: Shift | None = None


ElapsedMs = Annotated[int, TimeKind("elapsed time", add)]
ElapsedMsOrZero = Annotated[int, TimeKind("elapsed time, or 0 for none", lambda at_ms, by_ms: at_ms and at_ms + by_ms)]
LogTimeMs = Annotated[int, TimeKind("log time")]
DurationMs = Annotated[int, TimeKind("duration")]


@cache
def shift_of(kind: Any) -> Shift | None:
    """Returns the function that shifts all elapsed times within a value of this type, or None if it has none."""
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is Annotated:
        marks = [mark for mark in arguments[1:] if isinstance(mark, TimeKind)]
        return marks[0].shift if marks else shift_of(arguments[0])
    if origin is None and isinstance(kind, type) and issubclass(kind, Struct):
        hints = get_type_hints(kind, include_extras=True)
        fields = [(name, shift) for name in kind.__struct_fields__ if (shift := shift_of(hints[name]))]
        if not fields:
            return None
        return lambda row, by_ms: replace(row, **{name: shift(getattr(row, name), by_ms) for name, shift in fields})
    shifts = [shift_of(argument) for argument in arguments]
    if not any(shifts):
        return None
    if origin is tuple and arguments[-1] is not ...:
        return lambda values, by_ms: tuple(
            value if shift is None else shift(value, by_ms) for shift, value in zip(shifts, values, strict=True)
        )
    first = shifts[0]
    if first is not None and origin in (tuple, list):
        return lambda values, by_ms: origin(first(value, by_ms) for value in values)
    if first is not None and arguments[1:] == (type(None),):
        return lambda value, by_ms: None if value is None else first(value, by_ms)
    raise TypeError(f"the elapsed times in {kind} can't be shifted; use a Struct, a tuple, a list or `X | None`")
