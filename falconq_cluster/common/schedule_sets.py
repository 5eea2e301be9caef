"""The rule by which a deployment deletes the schedules that it has dropped.

A schedule belongs to a set by a header of its message. The state machine needs to know nothing of sets, and a schedule
keeps its set through backups and moves.
"""

from collections.abc import Iterable, Mapping
from typing import Protocol

SET_HEADER = "falconq-schedule-set"


class Listed(Protocol):
    """An existing schedule."""

    @property
    def topic(self) -> str: ...

    @property
    def schedule(self) -> str: ...

    @property
    def headers(self) -> Mapping[str, str] | None: ...


def set_of(schedule: Listed) -> str | None:
    return (schedule.headers or {}).get(SET_HEADER)


def dropped_from[T: Listed](set_name: str, declared: Iterable[tuple[str, str]], existing: Iterable[T]) -> list[T]:
    """Returns the set's schedules that are not among the declared pairs of topic and name.

    Raises: ValueError if a declared schedule belongs to another set. One that belongs to none may join this set.
    """
    wanted, dropped = set(declared), []
    for each in existing:
        owner = set_of(each)
        if (each.topic, each.schedule) not in wanted:
            dropped += [each] if owner == set_name else []
        elif owner not in (None, set_name):
            raise ValueError(
                f"the schedule {each.topic}/{each.schedule} belongs to the set {owner!r}, not to {set_name!r}; "
                "give it another name, or delete the existing one"
            )
    return dropped
