"""Lists existing schedules, so that a deployment can find those that its set has dropped."""

from collections.abc import Iterator
from contextlib import suppress

from falconq_cluster.client.answers import Schedule
from falconq_cluster.client.calls import schedules, topics
from falconq_cluster.client.calls.building import Ask
from falconq_cluster.client.errors import Forbidden, TopicNotFound


def all_schedules(ask: Ask) -> Iterator[Schedule]:
    """Yields the schedules of every topic that the token may read. It sends requests only for topics that have some."""
    after = None
    while page := ask(topics.topics(after=after, fresh=True)):
        for name in (topic.name for topic in page if topic.schedule_count):
            with suppress(TopicNotFound, Forbidden):
                yield from schedules_of(ask, name)
        after = page[-1].name


def schedules_of(ask: Ask, topic: str) -> Iterator[Schedule]:
    """Yields all schedules of one topic."""
    after = None
    while page := ask(schedules.schedules(topic, after=after, fresh=True)):
        yield from page
        after = page[-1].schedule
