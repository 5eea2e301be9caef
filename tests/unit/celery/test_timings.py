"""A schedule that is made from one of Celery's runs at the times at which `celery beat` would send it."""

from datetime import UTC, datetime, timedelta
from itertools import islice

import celery
import pytest
from celery import Celery
from celery.schedules import crontab, schedule
from hypothesis import given, reject
from hypothesis import strategies as st

from falconq_cluster.celery.beat.timings import timing_of
from falconq_cluster.server.broker.schedules.timing import runs_after
from falconq_cluster.server.machine.commands.schedules import Timing

START = datetime(2027, 1, 1, 0, 0, 30, tzinfo=UTC)
IS_EARLY = celery.VERSION < (5, 7)
"""Such a Celery knows no names of months."""


def app_in(zone):
    app = Celery(set_as_current=False)
    app.conf.timezone = zone
    return app


TOKYO = app_in("Asia/Tokyo")


def runs_in_the_cluster(entry, count, start=START):
    timing = timing_of(entry)
    runs = runs_after(Timing(timing["cron"], timing["time_zone"]), int(start.timestamp()) * 1000, anchor_ms=0)
    return [datetime.fromtimestamp(ms / 1000, UTC) for ms in islice(runs, count)]


def runs_of_beat(entry, count, start=START):
    runs = [start]
    entry.nowfun = lambda: runs[-1].astimezone(entry.tz)
    for _ in range(count):
        runs.append(runs[-1] + entry.remaining_estimate(entry.now()))
    return runs[1:]


@pytest.mark.parametrize(
    "text",
    [
        "0 9 1-7 * mon",
        "0 9 1-7,15-21 */3 mon-wed",
        "0 9 13 * fri",
        "0 9 25-31 * fri",
        "0 9 1,15 * mon-fri",
        "0 9 2-8 * sat-sun",
        "0 9 */2 * tue",
        "0 22-2 * 11-2 fri-mon" if IS_EARLY else "0 22-2 * nov-feb fri-mon",
        "*/90 */36 * * *",
        "5-59/15 3 * * */2",
        "*/7 */5 29 2 *",
    ],
)
def test_a_crontab_keeps_the_meaning_that_celery_gives_it(text):
    minute, hour, day, month, weekday = text.split()
    entry = crontab(minute, hour, weekday, day, month, app=TOKYO)
    assert runs_in_the_cluster(entry, 60) == runs_of_beat(entry, 60)


def subsets(least, most):
    spans = st.tuples(st.integers(least, most), st.integers(least, most)).map("{0[0]}-{0[1]}".format)
    return (
        st.just("*") | spans | st.sets(st.integers(least, most), min_size=1) | st.integers(1, most).map("*/{}".format)
    )


@given(subsets(0, 59), subsets(0, 23), subsets(0, 6), subsets(1, 31), subsets(1, 12))
def test_any_crontab_runs_as_in_celery_or_is_refused(minute, hour, weekday, day, month):
    try:
        entry = crontab(minute, hour, weekday, day, month, app=TOKYO)
    except ValueError:
        reject()
    if 1 not in entry.day_of_month and min(entry.day_of_month) <= 7 and 0 not in entry.day_of_week:
        with pytest.raises(ValueError, match="no cron expression"):
            timing_of(entry)
        return
    assert runs_in_the_cluster(entry, 5) == runs_of_beat(entry, 5)
    daily = crontab(0, 9, weekday, day, month, app=TOKYO)
    count = 1 if min(daily.day_of_month) > 28 else 8  # A leap day is a Monday once in 28 years.
    assert runs_in_the_cluster(daily, count) == runs_of_beat(daily, count)


@pytest.mark.parametrize("minutes", [1, 15, 60, 90, 360, 1440])
def test_a_relative_interval_is_rounded_as_in_celery(minutes):
    entry = schedule(timedelta(minutes=minutes), relative=True, app=TOKYO)
    start = datetime(2027, 1, 1, 0, 0, 30, tzinfo=entry.tz).astimezone(UTC)
    assert runs_in_the_cluster(entry, 30, start) == runs_of_beat(entry, 30, start)


@pytest.mark.parametrize("start", [datetime(2027, 3, 13, tzinfo=UTC), datetime(2027, 11, 6, tzinfo=UTC)])
@pytest.mark.parametrize(("minute", "hour"), [(0, 9), (30, 1), (0, 2), (0, "*/2"), ("*/20", 1)])
@pytest.mark.skipif(IS_EARLY, reason="Before 5.7, beat itself is an hour off on these days.")
def test_each_time_of_the_day_runs_once_when_the_clocks_change(start, minute, hour):
    entry = crontab(minute, hour, app=app_in("America/New_York"))
    assert runs_in_the_cluster(entry, 50, start) == runs_of_beat(entry, 50, start)
