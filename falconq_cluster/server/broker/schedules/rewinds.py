"""Moves schedules' next runs earlier after log time has gone back, as when a clock that was ahead is corrected.

A schedule with an interval counts it anew from the corrected time. A cron schedule goes on from the corrected time, and
skips the times for which it has already run. If that would silence it for longer than `schedule_hold_ms_max`, it runs
for those times again.
"""

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.schedules.runs import next_run_ms, spans_of
from falconq_cluster.server.machine.commands.schedules import Rewind
from falconq_cluster.server.machine.format.topic_rows import ScheduleRow


def rewind_of(topic: str, name: str, row: ScheduleRow, *, now_ms: int, limits: BrokerLimits) -> Rewind | None:
    """Returns an earlier time for the schedule's next run, or None if it has the right one."""
    timing = row.timing
    if row.next_ms - now_ms <= timing.every_ms + limits.schedule_late_ms_max:
        return None
    if timing.every_ms:
        # Add 1 ms if the new times would coincide with the old ones, so that no planned time comes twice.
        next_ms = now_ms + timing.every_ms + ((row.next_ms - now_ms) % timing.every_ms == 0)
        return Rewind(topic, name, row.version, row.next_ms, next_ms, ())
    try:
        first_ms = next_run_ms(timing, now_ms)
        ahead = (span for span in spans_of(row) if span[1] >= first_ms)
        spans = tuple(span for span in ahead if span[1] - max(span[0], first_ms) <= limits.schedule_hold_ms_max)
        next_ms = next_run_ms(timing, now_ms, spans=spans) if spans else first_ms
    except FalconQError:
        return None
    return Rewind(topic, name, row.version, row.next_ms, next_ms, spans) if 0 < next_ms < row.next_ms else None
