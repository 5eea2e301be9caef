"""Builds the runs of schedules, for the leader and for "run now".

A run that is a little late, as after an election, is published like any other, and so are those that follow it. A run
that is later than `schedule_late_ms_max` is *missed*, together with all others that are that late.
"""

from collections.abc import Sequence
from itertools import islice, takewhile

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.broker.api.schedules import SCHEDULED_AT, MessageTemplate
from falconq_cluster.server.broker.publish.partitioner import level_of, partition_of_key
from falconq_cluster.server.broker.schedules.timing import runs_after
from falconq_cluster.server.machine.commands.append import Part
from falconq_cluster.server.machine.commands.schedules import DueRun, Span, Timing
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.format.topic_rows import ScheduleRow
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.views.topics import Views

COUNTED_MAX = 100
"""The missed runs of a cron expression are counted up to this number, because each must be computed."""

_decode_message = msgspec.msgpack.Decoder(MessageTemplate).decode


def stored_message(views: Views, topic: str, name: str) -> MessageTemplate:
    """Returns the message of a schedule that exists."""
    stored = views.schedule_message(topic, name)
    assert stored is not None
    return _decode_message(stored)


def part_of(topic: TopicState, name: str, message: MessageTemplate, at_ms: int) -> tuple[Part, int]:
    """Returns the message of the run at `at_ms`, and the partition count by which its partition was chosen.

    That count is 0 if the schedule names the partition. Raises: FalconQError if the topic lacks the message's partition
    or priority.
    """
    count, partition = topic.config.partitions, message.partition
    if partition is None:
        # The runs of a schedule without a key stay in one partition, and so in order.
        partition = partition_of_key(message.partition_key or name, count)
    elif partition >= count:
        text = f"topic {topic.name!r} has partitions 0 to {count - 1}, not {partition}"
        raise FalconQError("unknown_partition", text)
    headers = msgspec.json.encode({**dict(message.headers), SCHEDULED_AT: rfc3339(at_ms)})
    record = pack_record(message.message, message.partition_key, headers)
    level = level_of(message.priority, topic.config.levels, topic.default_priority)
    part = Part(partition, level, 1, record, 0, message.ttl_ms)
    return part, count if message.partition is None else 0


def due_runs(topic: TopicState, name: str, message: MessageTemplate, *, now_ms: int, late_ms_max: int) -> list[DueRun]:
    """Returns the next run of a schedule that is due.

    If that run is skipped for being too late, and the following run is due, both are returned. Left for a later entry,
    the following run might become too late as well, and on a busy leader the schedule would never publish.
    """
    row = topic.schedules[name]
    runs = [_run_at(topic, name, message, row.next_ms, now_ms=now_ms, late_ms_max=late_ms_max)]
    if runs[0].part is None and not runs[0].refusal and 0 < runs[0].next_ms <= now_ms:
        runs.append(_run_at(topic, name, message, runs[0].next_ms, now_ms=now_ms, late_ms_max=late_ms_max))
    return runs


def _run_at(
    topic: TopicState, name: str, message: MessageTemplate, due_ms: int, *, now_ms: int, late_ms_max: int
) -> DueRun:
    row, missed_to_ms = topic.schedules[name], now_ms - late_ms_max - 1
    next_ms, missed_count, part, routed_by, refusal = now_ms + late_ms_max, 0, None, 0, ""
    try:
        next_ms, missed_count = _following(row, due_ms, max(due_ms, missed_to_ms))
        if due_ms > missed_to_ms or not row.options.skips_missed:
            part, routed_by = part_of(topic, name, message, due_ms)
    except FalconQError as error:
        # Report the run as refused. If the next time could not be computed, `next_ms` stays in the near future, so that
        # the schedule is tried again, perhaps by another leader.
        refusal = error.code.code
    return DueRun(topic.name, name, row.version, due_ms, next_ms, missed_count, part, routed_by, refusal)


def spans_of(row: ScheduleRow) -> tuple[Span, ...]:
    """Returns the sorted ranges (first, last) of planned times for which the schedule is known to have run."""
    return row.spans if row.streak is None else tuple(sorted((*row.spans, row.streak)))


def next_run_ms(timing: Timing, after_ms: int, *, anchor_ms: int = 0, spans: Sequence[Span] = ()) -> int:
    """Returns the time of the first run after this one, or 0 if there is none. Raises: bad_request.

    An interval is counted from `anchor_ms`, and a cron expression leaves out the times in `spans`.
    """
    next_ms = next(runs_after(timing, after_ms, anchor_ms=anchor_ms), 0)
    for first_ms, last_ms in spans if timing.cron else ():
        if first_ms <= next_ms <= last_ms:
            next_ms = next(runs_after(timing, last_ms, anchor_ms=anchor_ms), 0)
    return next_ms


def _following(row: ScheduleRow, due_ms: int, after_ms: int) -> tuple[int, int]:
    """Returns the first run after `after_ms`, and the number of runs that lie between `due_ms` and that run."""
    next_ms = next_run_ms(row.timing, after_ms, anchor_ms=due_ms, spans=row.spans)
    if row.timing.every_ms or after_ms == due_ms:
        return next_ms, (after_ms - due_ms) // (row.timing.every_ms or 1)
    missed = takewhile(lambda at_ms: at_ms <= after_ms, runs_after(row.timing, due_ms, anchor_ms=due_ms))
    return next_ms, len(list(islice(missed, COUNTED_MAX)))
