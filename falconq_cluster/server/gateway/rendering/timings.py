"""The JSON form of how long a consumer's jobs wait and run."""

from typing import Annotated

import msgspec

from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.broker.api.activity import HISTORY_MS, Activity
from falconq_cluster.server.broker.api.timings import TIMINGS_INTERVAL_MS, TIMINGS_WINDOW_MS, JobTimings, Samples
from falconq_cluster.server.gateway.declarations import describe

_RECENT = f"of the last {TIMINGS_WINDOW_MS // 60_000} minutes, in milliseconds; null without a sample."


class DurationPoint(msgspec.Struct, frozen=True, rename="camel"):
    """The durations that ended in one interval."""

    at: Annotated[str, describe("End of the interval.", format="date-time")]
    median_ms: Annotated[int, describe("The median, in milliseconds.")]
    p95_ms: Annotated[int, describe("The 95th percentile, in milliseconds.")]


class DurationsAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """The percentiles of a duration, estimated from a sample of the jobs."""

    median_ms: Annotated[int | None, describe(f"The median {_RECENT}")]
    p95_ms: Annotated[int | None, describe(f"The 95th percentile {_RECENT}")]
    history: Annotated[
        list[DurationPoint],
        describe(
            f"The intervals of {TIMINGS_INTERVAL_MS // 1000} s that have a sample, within the last "
            f"{HISTORY_MS // 60_000} minutes, the oldest first."
        ),
    ]


class TimingsAnswer(msgspec.Struct, frozen=True):
    """How long a consumer's jobs wait and run."""

    wait: Annotated[DurationsAnswer, describe("The time from when a job was due until its first try began.")]
    run: Annotated[DurationsAnswer, describe("The time for which a job's handler ran.")]


def shown_timings(timings: JobTimings | None, sample: Activity) -> TimingsAnswer:
    timings = timings or JobTimings()
    return TimingsAnswer(_durations(timings.waits, sample), _durations(timings.runs, sample))


def _durations(samples: Samples, sample: Activity) -> DurationsAnswer:
    now_ms = sample.elapsed_ms
    # The intervals begin at round times, so that a point stays as it is once its interval has ended.
    last_ms = now_ms - now_ms % TIMINGS_INTERVAL_MS + TIMINGS_INTERVAL_MS
    history = [
        DurationPoint(rfc3339(sample.read_ms + min(stop_ms - now_ms, 0)), *found)
        for stop_ms in range(last_ms - HISTORY_MS + TIMINGS_INTERVAL_MS, last_ms + 1, TIMINGS_INTERVAL_MS)
        if (found := samples.percentiles(stop_ms - TIMINGS_INTERVAL_MS, stop_ms)) is not None
    ]
    median_ms, p95_ms = samples.percentiles(now_ms - TIMINGS_WINDOW_MS, last_ms) or (None, None)
    return DurationsAnswer(median_ms, p95_ms, history)
