"""Builds the runs of schedules, for the leader and for "run now".

A run that is a little late, as after an election, is published like any other, and so are those that follow it. A run
that is later than `schedule_late_ms_max` is *missed*, together with all others up to now.
"""

from __future__ import annotations

import msgspec

from falconq_cluster.broker.api.schedules import SCHEDULED_AT, ScheduledMessage
from falconq_cluster.broker.proposals.partitioner import level_of, partition_of_key
from falconq_cluster.broker.schedules.timing import runs_after
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.commands.append import Part
from falconq_cluster.machine.commands.schedules import DueRun
from falconq_cluster.machine.format.records import pack_record
from falconq_cluster.machine.format.rows import ScheduleRow
from falconq_cluster.machine.state.state import TopicState
from falconq_cluster.machine.views.topics import Views
from falconq_cluster.times import rfc3339

COUNTED_MAX = 100
"""The missed runs of a cron expression are counted up to this number, because each must be computed."""

_decode_message = msgspec.msgpack.Decoder(ScheduledMessage).decode


def stored_message(views: Views, topic: str, name: str) -> ScheduledMessage:
    """Returns the message of a schedule that exists."""
    stored = views.schedule_message(topic, name)
    assert stored is not None
    return _decode_message(stored)


def part_of(topic: TopicState, name: str, message: ScheduledMessage, at_ms: int) -> tuple[Part, int]:
    """Returns the message of the run for this time, and its `routed_by`. Raises: FalconQError if it doesn't fit."""
    count, partition = topic.config.partitions, message.partition
    if partition is None:
        # The runs of a schedule without a key stay in one partition, and so in order.
        partition = partition_of_key(message.partition_key or name, count)
    elif partition >= count:
        text = f"topic {topic.name!r} has partitions 0 to {count - 1}, not {partition}"
        raise FalconQError("unknown_partition", text)
    headers = msgspec.json.encode({**dict(message.headers), SCHEDULED_AT: rfc3339(at_ms)})
    record = pack_record(message.message, message.partition_key, headers)
    part = Part(partition, level_of(message.priority, topic.config.levels), 1, record, 0, message.ttl_ms)
    return part, count if message.partition is None else 0


def due_run(views: Views, topic: TopicState, name: str, *, now_ms: int, late_ms_max: int, refusal: str) -> DueRun:
    """Returns the next run of a schedule that is due. With a `refusal`, it has that error code and no message."""
    row = topic.schedules[name]
    is_missed = now_ms - row.next_ms > late_ms_max
    next_ms, missed_count, part, routed_by = now_ms + late_ms_max, 0, None, 0
    try:
        next_ms, missed_count = _following(row, now_ms if is_missed else row.next_ms)
        if is_missed and row.options.skips_missed:
            refusal = ""
        elif not refusal:
            part, routed_by = part_of(topic, name, stored_message(views, topic.name, name), row.next_ms)
    except FalconQError as error:
        # A leader that doesn't know the time zone leaves the schedule due soon, so that another one can go on.
        refusal = error.code.code
    return DueRun(topic.name, name, row.version, row.next_ms, next_ms, missed_count, part, routed_by, refusal)


def next_run_ms(row: ScheduleRow, after_ms: int) -> int:
    """Returns the time of the schedule's first run after this one, or 0 if there is none. Raises: bad_request."""
    return next(runs_after(row.timing, after_ms, anchor_ms=row.next_ms), 0)


def _following(row: ScheduleRow, after_ms: int) -> tuple[int, int]:
    """Returns the first run after this time, and the number of runs between the due one and that."""
    next_ms = next_run_ms(row, after_ms)
    if row.timing.every_ms or after_ms == row.next_ms:
        return next_ms, (after_ms - row.next_ms) // (row.timing.every_ms or 1)
    numbered = enumerate(runs_after(row.timing, row.next_ms, anchor_ms=row.next_ms))
    return next_ms, next((count for count, at_ms in numbered if at_ms > after_ms or count == COUNTED_MAX), 0)
