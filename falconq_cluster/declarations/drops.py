"""Finds the changes of a declaration that would drop unfinished messages, so that `apply` can leave them out.

An operator raises a limit to save a backlog, and the next Helm upgrade or start of a program applies the unchanged file
again. A change counts if it tightens a limit that drops, and the topic exceeds that limit now. A node doesn't show
where in a topic the unfinished messages lie, so any of them is then taken to be at risk.
"""

import math
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from falconq_cluster.client.answers import Consumer, Topic
from falconq_cluster.client.calls import consumers, messages, topics
from falconq_cluster.client.calls.building import Ask
from falconq_cluster.client.errors import Forbidden
from falconq_cluster.common.units import SECOND_MS
from falconq_cluster.declarations.changes import Change
from falconq_cluster.declarations.rehearsal import Rehearsal
from falconq_cluster.server.gateway.parsing.topic_settings import WORK_QUEUE
from falconq_cluster.server.machine.stored_settings import REJECT, Retention, TopicConfig
from falconq_cluster.server.sqs.queue_settings import RETENTION

_LIMITS = frozenset({"retention", "overflow", WORK_QUEUE, RETENTION})
"""These settings decide together what a topic or an SQS queue drops, so they are left out together."""


def split_off_drops(ask: Ask, change: Change) -> Iterator[Change]:
    """Yields the change, or else its harmless part and the part that is left out. Raises: ProblemError."""
    limits = {name: value for name, value in change.settings.items() if name in _LIMITS}
    count = _count_at_risk(ask, replace(change, settings=limits)) if limits and change.before is not None else 0
    if not count:
        yield change
        return
    if others := {name: value for name, value in change.settings.items() if name not in limits}:
        yield replace(change, settings=others)
    yield replace(change, settings=limits, at_risk_count=count)


def _count_at_risk(ask: Ask, change: Change) -> int:
    """Returns how many unfinished messages the change could drop now, as the consumer that has most counts them."""
    tightened = _tightened(ask, change)
    if tightened == Retention():
        return 0
    topic = ask(topics.topic(change.wanted.topic, fresh=True))
    readers = _consumers(ask, topic)
    count = max((each.lag_count + each.in_flight + each.returned for each in readers), default=topic.stored_count)
    is_over = (
        0 < tightened.messages < topic.stored_count
        or 0 < tightened.bytes < topic.stored_bytes + topic.outcome_bytes
        or (tightened.ms > 0 and count > 0 and tightened.ms < _oldest_ms(ask, topic, readers))
    )
    return count if is_over else 0


def _tightened(ask: Ask, change: Change) -> Retention:
    """Returns the limits that drop unfinished messages after the change, and did not, or were higher."""
    if change.wanted.queue is not None:
        seconds_before, seconds = int((change.before or {})[RETENTION]), int(change.settings[RETENTION])
        return Retention(ms=_if_tighter(seconds_before, seconds) * SECOND_MS)
    if (configs := Rehearsal(ask).configs_around(change.wanted, change.settings)) is None:
        return Retention()
    old, new = map(_dropping, configs)
    return Retention(
        ms=_if_tighter(old.ms, new.ms),
        bytes=_if_tighter(old.bytes, new.bytes),
        messages=_if_tighter(old.messages, new.messages),
    )


def _dropping(config: TopicConfig) -> Retention:
    """Returns those of the topic's limits that drop unfinished messages."""
    return Retention() if config.overflow == REJECT else config.retention


def _if_tighter(old: int, new: int) -> int:
    """Returns the new limit if it is tighter, and otherwise 0, which means no limit in the arguments too."""
    return new if new < (old or math.inf) else 0


def _consumers(ask: Ask, topic: Topic) -> list[Consumer]:
    """Returns all consumers, or none if they can't all be read. Every stored message then counts as unfinished."""
    try:
        found = ask(consumers.consumers(topic.name, fresh=True))
    except Forbidden:
        return []
    return found if len(found) >= topic.consumer_count else []


def _oldest_ms(ask: Ask, topic: Topic, readers: list[Consumer]) -> float:
    """Returns an upper bound of the age of the oldest unfinished message."""
    if readers and not any(each.in_flight or each.returned for each in readers):
        return max(each.oldest_ms or 0 for each in readers)
    try:
        partitions = range(topic.settings["partitions"])
        pages = [ask(messages.replay(topic.name, count=1, partition=number)) for number in partitions]
    except Forbidden:
        return math.inf
    times = [datetime.fromisoformat(each.timestamp) for page in pages for each in page.messages]
    return (datetime.now(UTC) - min(times)) / timedelta(milliseconds=1) if times else math.inf
