"""The rule for room as the manual states it, applied to the sizes that topics show. It uses none of the product's code.

Accepted work passes if it adds no more than it frees, if the limit itself is not exceeded, or if it stays within the
first half of the reserve. The second half is for writes into an empty topic. Only limits of size can excuse a
standstill, because the room under all others returns by itself.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from falconq_cluster.machine.state.state import State, TopicState
from tests.sim.room.plan import JOB_BYTES, PROGRESS, Job, Plan, Queue

RESERVE_SHARE = 0.5
OUTCOME_BYTES = 64
"""The manual promises that an outcome counts this much."""
DEAD_JOB_BYTES = 300
"""A dead job's outcome and history take less than this, beside its progress."""


class Fill(NamedTuple):
    """What one limit of size holds, and what a forward would do to that."""

    limit: str
    most: int
    used: int
    added: int
    freed: int


def unexcused(plan: Plan, state: State, job: Job) -> str:
    """Returns why the job's forward must pass, or nothing if it is beyond the reserve of some limit."""
    is_empty = not state.topics[job.steps[0].topic].retained_count
    reserve_share = RESERVE_SHARE if is_empty else RESERVE_SHARE / 2
    fills = [each for each in _fills(plan, state, job) if each.most]
    for _, most, used, added, freed in fills:
        if added > freed and used > most and used + added - freed > int(most * (1 + reserve_share)):
            return ""
    return f"is within the reserve of {fills}"


def _fills(plan: Plan, state: State, job: Job) -> Iterator[Fill]:
    target = plan.queues[job.steps[0].topic]
    topics, is_own = _with_dead_letters(state, target), target.name == job.topic
    added_bytes = len(job.steps) * (JOB_BYTES + OUTCOME_BYTES * job.is_kept)
    count, size = sum(each.retained_count for each in topics), sum(map(_size, topics))
    yield Fill("messages", target.retention.messages, count, len(job.steps), is_own)
    yield Fill("bytes", target.retention.bytes, size, added_bytes, JOB_BYTES * is_own)
    yield Fill("storedBytes", target.quotas.stored_bytes, size, added_bytes, JOB_BYTES * is_own)
    size = sum(_size(each) for queue in plan.queues.values() for each in _with_dead_letters(state, queue))
    yield Fill("storedBytes", plan.token_quotas.stored_bytes, size, added_bytes, JOB_BYTES)


def held_beyond_dead_jobs(plan: Plan, state: State) -> bool:
    """Whether a queue whose jobs have all ended holds more than its dead jobs need."""
    for queue in plan.queues.values():
        topic, *dead = _with_dead_letters(state, queue)
        has_progress = any(job.is_rejected and job.has_progress for job in plan.jobs.values())
        own_bytes = sum(each.retained_count for each in dead) * (DEAD_JOB_BYTES + len(PROGRESS) * has_progress)
        if topic.retained_count or _size(topic) > own_bytes:
            return True
    return False


def describe(plan: Plan, state: State) -> str:
    """Describes the limits and the sizes, for the message of a violation."""
    topics = [each for queue in plan.queues.values() for each in _with_dead_letters(state, queue)]
    sizes = (
        f"{each.name} has {each.retained_count} messages of {each.retained_bytes} bytes, {each.delayed_count} delayed, "
        f"{each.held_count.value} in flight, and {each.outcomes.size_bytes} bytes of outcomes"
        for each in topics
    )
    return f"under {' and '.join(plan.limits)}, {'; '.join(sizes)}"


def _with_dead_letters(state: State, queue: Queue) -> list[TopicState]:
    return [state.topics[name] for name in (queue.name, queue.dead_name) if name in state.topics]


def _size(topic: TopicState) -> int:
    return topic.retained_bytes + topic.delayed_bytes + topic.outcomes.size_bytes
