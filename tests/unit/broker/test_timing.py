"""When schedules run: cron expressions in their time zones, intervals, and what is refused."""

from collections import Counter
from datetime import UTC, date, datetime, timedelta
from itertools import islice
from zoneinfo import ZoneInfo

import pytest

from falconq_cluster.broker.schedules.timing import first_run_ms, runs_after
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.commands.schedules import Timing

YEAR = [date(2026, 1, 1) + timedelta(days=number) for number in range(365)]
CHANGES = {
    # A time within the skipped hour, the day on which it is skipped, and the time that follows the gap.
    "Europe/Berlin": ("02:30", date(2026, 3, 29), "03:00"),
    "America/Santiago": ("00:30", date(2026, 9, 6), "01:00"),
    "Australia/Lord_Howe": ("02:15", date(2026, 10, 4), "02:30"),
}
REPEATED = {"Europe/Berlin": "02:30", "America/Santiago": "23:30", "Australia/Lord_Howe": "01:45"}


def ms_of(time):
    return round(time.timestamp() * 1000)


def runs_of_the_year(cron, zone):
    """Computes each run from the one before it, as leaders do."""
    timing, place = Timing(cron, zone), ZoneInfo(zone)
    at_ms, runs = ms_of(datetime(2026, 1, 1, tzinfo=place)) - 1, []
    while (at_ms := first_run_ms(timing, at_ms)) < ms_of(datetime(2027, 1, 1, tzinfo=place)):
        runs.append(datetime.fromtimestamp(at_ms / 1000, place))
    return runs


def daily_at(time):
    hour, minute = time.split(":")
    return f"{minute} {hour} * * *"


@pytest.mark.parametrize("zone", CHANGES)
def test_a_time_that_daylight_saving_skips_runs_right_after_the_gap(zone):
    time, day, after_gap = CHANGES[zone]
    runs = [(run.date(), f"{run:%H:%M}") for run in runs_of_the_year(daily_at(time), zone)]
    assert runs == [(each, after_gap if each == day else time) for each in YEAR]


@pytest.mark.parametrize("zone", REPEATED)
def test_a_time_that_daylight_saving_repeats_runs_once(zone):
    runs = runs_of_the_year(daily_at(REPEATED[zone]), zone)
    assert [run.date() for run in runs] == YEAR
    assert sum(run.utcoffset() > run.replace(fold=1).utcoffset() for run in runs) == 1


def test_an_hourly_schedule_runs_every_hour_also_when_the_clocks_change():
    per_day = Counter(run.date() for run in runs_of_the_year("@hourly", "Europe/Berlin"))
    assert Counter(per_day.values()) == {24: 363, 23: 1, 25: 1}


def test_a_schedule_that_is_set_in_the_repeated_hour_does_not_run_for_its_first_pass():
    second_pass = datetime(2026, 10, 25, 1, 15, tzinfo=UTC)
    next_ms = first_run_ms(Timing("30 2 * * *", "Europe/Berlin"), ms_of(second_pass))
    assert next_ms == ms_of(datetime(2026, 10, 26, 1, 30, tzinfo=UTC))


def test_several_times_in_the_skipped_hour_make_one_run():
    timing, midnight = Timing("0,20,40 2 * * *", "Europe/Berlin"), ms_of(datetime(2026, 3, 29, tzinfo=UTC))
    first, second = islice(runs_after(timing, midnight, anchor_ms=0), 2)
    assert (first - midnight, second - midnight) == (3_600_000, 86_400_000)


@pytest.mark.parametrize(("after_ms", "runs"), [(500, [1500, 2500]), (1499, [1500, 2500]), (7700, [8500, 9500])])
def test_an_interval_keeps_its_phase(after_ms, runs):
    assert list(islice(runs_after(Timing(every_ms=1000), after_ms, anchor_ms=500), 2)) == runs


@pytest.mark.parametrize(
    ("cron", "zone", "field", "cause"),
    [
        ("* * * *", "UTC", "cron", "five fields"),
        ("* * * * * *", "UTC", "cron", "five fields"),
        ("@reboot", "UTC", "cron", "five fields"),
        ("61 * * * *", "UTC", "cron", "'61' as its minute"),
        ("0 0 * * FUN", "UTC", "cron", "'FUN' as its day of the week"),
        ("*/0 * * * *", "UTC", "cron", "as its minute"),
        ("0 0 30 2 *", "UTC", "cron", "never comes"),
        ("0 0 */31 * MON#5", "UTC", "cron", "never comes"),
        ("0 0 * * *", "Mars/Olympus", "timeZone", "not known"),
        ("0 0 * * *", "Europe", "timeZone", "not known"),
        ("0 0 * * *", "localtime", "timeZone", "not known"),
        ("0 0 * * *", "../zoneinfo/UTC", "timeZone", "not known"),
    ],
)
def test_a_bad_timing_is_refused_with_the_cause(cron, zone, field, cause):
    with pytest.raises(FalconQError, match=cause) as caught:
        first_run_ms(Timing(cron, zone), 1_800_000_000_000)
    assert caught.value.details["field"] == field
