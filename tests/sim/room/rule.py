"""The rule for room as the manual states it, applied to the sizes that topics show. It uses none of the product's code.

Accepted work passes if it adds no more than it frees, if the limit itself is not exceeded, or if it stays within the
first half of the reserve. The second half is for writes into an empty topic, or into the job's own. Dead letters and
outcomes don't hold up the jobs under the same limit until they take `REMAINS_FACTOR_MAX` times that limit. Only limits
of size can excuse a standstill, because the room under all others returns by itself.
"""

from collections.abc import Iterator
from typing import NamedTuple

from falconq_cluster.server.machine.state.state import State, TopicState
from tests.sim.room.plan import JOB_BYTES, PROGRESS, RESULT, Job, Plan, Queue

RESERVE_SHARE = 0.5
REMAINS_FACTOR_MAX = 4
OUTCOME_BYTES = 64
"""The manual promises that an outcome counts this much."""
DEAD_JOB_BYTES = 300
"""A dead job's outcome and history take less than this, beside its progress."""


class Fill(NamedTuple):
    """What one limit of size holds, and what a write would do to that."""

    limit: str
    """The name by which the nodes report it."""
    most: int
    jobs: int
    remains: int
    """What dead letters and outcomes take."""
    added: int
    own: int
    """What the writing job itself takes. It is 0 if that job is in a topic which the limit does not cover."""


def exhausted_limits(plan: Plan, state: State, job: Job) -> list[str]:
    """Returns the limits whose reserve has no room for the job's steps."""
    target = state.topics[job.steps[0].topic]
    reserve_share = RESERVE_SHARE if target.name == job.topic or not target.retained_count else RESERVE_SHARE / 2
    exhausted = []
    for limit, most, jobs, remains, added, own in _fills(plan, state, job):
        freed = 0 if job.publishes else own
        used = jobs - freed if own else jobs + remains
        is_beyond = added > freed and used > most and used + added > int(most * (1 + reserve_share))
        if most and (is_beyond or remains > REMAINS_FACTOR_MAX * most):
            exhausted.append(limit)
    return exhausted


def _fills(plan: Plan, state: State, job: Job) -> Iterator[Fill]:
    target = plan.queues[job.steps[0].topic]
    (topic, *dead), is_own = _with_dead_letters(state, target), target.name == job.topic
    counts = topic.retained_count, sum(each.retained_count for each in dead)
    yield Fill("retention", target.retention.messages, *counts, len(job.steps), int(is_own))
    added = sum(JOB_BYTES + OUTCOME_BYTES * step.is_kept for step in job.steps)
    yield Fill("retention", target.retention.bytes, *_sizes([topic, *dead]), added, JOB_BYTES * is_own)
    yield Fill("quotas.storedBytes", target.quotas.stored_bytes, *_sizes([topic]), added, JOB_BYTES * is_own)
    yield Fill("token.storedBytes", plan.token_quotas.stored_bytes, *_sizes(_topics(plan, state)), added, JOB_BYTES)


def stored_bytes(plan: Plan, state: State) -> int:
    return sum(map(_size, _topics(plan, state)))


def held_beyond_dead_jobs(plan: Plan, state: State) -> bool:
    """Whether a queue whose jobs have all ended holds more than its dead jobs need. A failed flow stays whole."""
    flows = (job.flow() for job in plan.jobs.values() if job.is_kept and not job.is_discarded)
    held = {job.name: job for flow in flows if any(job.is_rejected for job in flow) for job in flow}
    for queue in plan.queues.values():
        topic, *dead = _with_dead_letters(state, queue)
        has_progress = any(job.is_rejected and job.has_progress for job in plan.jobs.values())
        # If no limit counts it, the history of a job whose letter was dropped at once waits for its timer.
        has_limit = bool(state.byte_limits_of(topic))
        dead_count = sum(each.retained_count + (0 if has_limit else each.lost_count) for each in dead)
        own_bytes = dead_count * (DEAD_JOB_BYTES + len(PROGRESS) * has_progress)
        own_bytes += sum(
            DEAD_JOB_BYTES + len(PROGRESS) * job.has_progress + len(RESULT) * job.has_result
            for job in held.values()
            if job.topic == queue.name and not job.is_rejected
        )
        if topic.retained_count or _size(topic) > own_bytes:
            return True
    return False


def describe(plan: Plan, state: State) -> str:
    """Describes the limits and the sizes, for the message of a violation."""
    sizes = (
        f"{each.name} has {each.retained_count} messages of {each.retained_bytes} bytes, {each.delayed_count} delayed, "
        f"{each.held_count.value} in flight, and {each.outcomes.size_bytes} bytes of outcomes"
        for each in _topics(plan, state)
    )
    return f"under {' and '.join(plan.limits)}, {'; '.join(sizes)}"


def _topics(plan: Plan, state: State) -> list[TopicState]:
    return [each for queue in plan.queues.values() for each in _with_dead_letters(state, queue)]


def _with_dead_letters(state: State, queue: Queue) -> list[TopicState]:
    return [state.topics[name] for name in (queue.name, queue.dead_name) if name in state.topics]


def _size(topic: TopicState) -> int:
    return topic.retained_bytes + topic.delayed_bytes + topic.outcomes.size_bytes


def _sizes(topics: list[TopicState]) -> tuple[int, int]:
    """Returns the bytes of jobs, and those of dead letters and outcomes."""
    jobs = sum(each.retained_bytes + each.delayed_bytes for each in topics if not each.is_dead_letters)
    return jobs, sum(map(_size, topics)) - jobs
