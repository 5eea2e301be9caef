"""Orders priorities across the queues of a worker, as Redis does. A pull orders them only within each topic."""

import random
from collections.abc import Sequence

from falconq_cluster.celery.transport.session import Session
from falconq_cluster.client.errors import ConsumerNotFound, TopicNotFound
from falconq_cluster.client.workers.leasing.leases import Source
from falconq_cluster.tasks.queues import PRIORITIES


def by_urgency(session: Session, sources: Sequence[Source], count: int, *, is_fair: bool) -> tuple[list[Source], int]:
    """Returns the sources in the order for a pull, and how many messages it may take before that order changes.

    Commands and redeliveries have no known priority, so their sources go first unless other tasks wait there.
    """
    ordered = random.sample(sources, len(sources)) if is_fair else list(sources)  # nosec B311
    queues = [each for each in ordered if each not in session.subscriptions.values()]
    if len(queues) <= 1:
        return ordered, count
    waiting = {each: _count_waiting(session, each) for each in queues}
    ordered.sort(key=lambda each: -max(waiting[each], default=-1) if each in waiting else -PRIORITIES)
    backlogs = [waiting[each] for each in ordered if any(waiting.get(each, {}).values())]
    if len(backlogs) > 1:
        count = min(count, sum(number for urgency, number in backlogs[0].items() if urgency >= max(backlogs[1])))
    return ordered, count


def _count_waiting(session: Session, source: Source) -> dict[int, int]:
    """Returns the number of undelivered tasks for each urgency that has any. `PRIORITIES` stands for an unknown one."""
    try:
        consumer = session.client.consumer(*source)
    except ConsumerNotFound, TopicNotFound:  # The pull creates or reports it.
        return {PRIORITIES: 0}
    counts = [] if consumer.paused else list(consumer.lag.values())
    found = {((level + 1) * PRIORITIES - 1) // len(counts): number for level, number in enumerate(counts) if number}
    return found or ({PRIORITIES: 0} if consumer.returned else {})
