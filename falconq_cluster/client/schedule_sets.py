"""Finds the schedules that were declared together, so that a deployment can delete those that it has dropped.

A schedule belongs to a set by a header of its message. The cluster needs to know nothing of sets, and a schedule keeps
its set through backups and moves.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress

from falconq_cluster.client.answers import Schedule
from falconq_cluster.client.calls import schedules, topics
from falconq_cluster.client.calls.building import Ask
from falconq_cluster.client.errors import Forbidden, TopicNotFound

SET_HEADER = "falconq-schedule-set"


def set_of(schedule: Schedule) -> str | None:
    return (schedule.headers or {}).get(SET_HEADER)


def all_schedules(ask: Ask) -> Iterator[Schedule]:
    """Yields the schedules of every topic that the token may read. It sends requests only for topics that have some."""
    after = None
    while page := ask(topics.topics(after=after, fresh=True)):
        for name in (topic.name for topic in page if topic.schedule_count):
            with suppress(TopicNotFound, Forbidden):
                yield from schedules_of(ask, name)
        after = page[-1].name


def dropped_from(set_name: str, declared: Iterable[tuple[str, str]], existing: Iterable[Schedule]) -> list[Schedule]:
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


def schedules_of(ask: Ask, topic: str) -> Iterator[Schedule]:
    """Yields all schedules of one topic."""
    after = None
    while page := ask(schedules.schedules(topic, after=after, fresh=True)):
        yield from page
        after = page[-1].schedule
