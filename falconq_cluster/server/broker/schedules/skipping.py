"""Explains why a schedule with `skipIfUnsettled` skips its runs: what its last job is waiting for."""

from falconq_cluster.server.broker.api.schedules import AwaitedJob, AwaitedReason
from falconq_cluster.server.machine.commands.schedules import RunOutcome
from falconq_cluster.server.machine.format.topic_rows import ScheduleRow
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.views.delivery_state import MessagePosition
from falconq_cluster.server.machine.views.job_states import Status
from falconq_cluster.server.machine.views.jobs import JobViews

CONSUMERS_ASKED_MAX = 50
_REASONS: dict[Status, AwaitedReason] = {
    "running": "running",
    "retrying": "retrying",
    "waiting": "waiting",
    "delayed": "delayed",
}


def is_skipping(row: ScheduleRow) -> bool:
    return row.options.skips_while_unsettled and row.last is not None and row.last.outcome is RunOutcome.SKIPPED


def awaited_job(views: JobViews, topic: TopicState, row: ScheduleRow) -> AwaitedJob | None:
    """Returns None unless the last run was skipped, and the job that it waited for is unsettled or has steps."""
    if not is_skipping(row):
        return None
    if row.last_id is None:
        return AwaitedJob(reason="unknown")
    job_id, at = "{}.{}".format(*row.last_id), row.last_message
    position = views.messages.known(topic, *row.last_id) or (None if at is None else MessagePosition(*at[:3]))
    if not topic.consumers:
        view = views.follow(topic.name, *row.last_id, position)
        is_pending = view is not None and view.together.status in _REASONS
        return AwaitedJob(job_id=job_id, reason="no_consumer") if is_pending else None
    has_steps = False
    for name in topic.consumers.after("", CONSUMERS_ASKED_MAX):
        consumer, view = topic.consumers[name], views.follow(topic.name, *row.last_id, position, name)
        held = None if position is None else consumer.in_flight.get(position.partition, position.offset)
        # A worker may still hold a message that retention has removed, which then has no other state.
        state = (
            views.of_held(topic, consumer, job_id, held)
            if held is not None
            else None
            if view is None
            else view.together
        )
        has_steps |= state is not None and state.forwarded is not None
        if state is None or (state.redrive_count and not (view and view.keep_ms)):
            continue
        if (reason := _REASONS.get(state.status)) is None:
            continue
        if view is None and reason != "running":
            continue
        return AwaitedJob(
            job_id=job_id,
            consumer=name,
            reason="paused" if consumer.is_paused and reason != "running" else reason,
            running_ms=max(views.elapsed_ms + views.machine.ahead_ms - state.started_ms, 0)
            if state.started_ms
            else None,
            due_ms=state.due_ms or None,
        )
    if has_steps:
        return AwaitedJob(job_id=job_id, reason="steps")
    return AwaitedJob(job_id=job_id, reason="unknown") if len(topic.consumers) > CONSUMERS_ASKED_MAX else None
