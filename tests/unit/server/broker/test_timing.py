"""When schedules run: cron expressions in their time zones, intervals, and what is refused."""

from bisect import bisect_left
from collections import Counter
from datetime import UTC, date, datetime, timedelta
from itertools import islice, pairwise, repeat
from zoneinfo import ZoneInfo, available_timezones

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.schedules import timing as timing_module
from falconq_cluster.server.broker.schedules.cron import warnings_of
from falconq_cluster.server.broker.schedules.timing import first_run_ms, runs_after
from falconq_cluster.server.machine.commands.schedules import Timing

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
        ("0 22-2 * * *", "UTC", "cron", "write '22-23,0-2'"),
        ("0 0 * * FRI-MON", "UTC", "cron", "write '5-7,0-1'"),
        ("? 0 * * *", "UTC", "cron", "as its minute"),
        ("0 3 * * * Europe/Amsterdam", "UTC", "cron", "field 'timeZone'"),
        ("CRON_TZ=Asia/Tokyo 0 3 * * *", "UTC", "cron", "field 'timeZone'"),
        ("@every 90m", "UTC", "cron", "'everyMs'"),
        ("0 0 * * \u00b2L", "UTC", "cron", "as its day of the week"),
        ("0 0 * * *", "Europe/__init__/x", "timeZone", "not known"),
        ("0 0 * * *", "Europe/Berlin/x", "timeZone", "not known"),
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


@pytest.mark.parametrize(
    ("cron", "same"),
    [
        ("0 9 * * SAT-SUN", "0 9 * * 0,6"),
        ("0 9 * * mon-sun", "0 9 * * *"),
        ("0 9 * * 5-0,2", "0 9 * * 0,2,5,6"),
        ("0 9 * * MON-SUN/2", "0 9 * * 0,1,3,5"),
        ("0 9 ? * MON", "0 9 * * 1"),
        ("0 9 15 * ?", "0 9 15 * *"),
        ("@midnight", "0 0 * * *"),
        ("@annually", "0 0 1 1 *"),
    ],
)
def test_common_spellings_mean_what_they_mean_elsewhere(cron, same):
    assert runs_of_the_year(cron, "UTC") == runs_of_the_year(same, "UTC")


@pytest.mark.parametrize(
    ("cron", "days"),
    [
        ("0 0 L 2 *", [28]),
        ("0 0 LW 2 *", [27]),
        ("0 0 * 2 4L", [26]),
        ("0 0 * 2 MON#1", [2]),
        ("0 0 1-3 2 SUN-SUN", [1, 2, 3, 8, 15, 22]),
        ("0 0 */2 2 MON", [9, 23]),
    ],
)
def test_the_day_fields_follow_the_manual(cron, days):
    assert [run.day for run in runs_of_the_year(cron, "UTC")] == days


def test_a_step_beyond_its_field_runs_as_before_and_gets_a_warning():
    assert runs_of_the_year("0 */36 * * *", "UTC") == runs_of_the_year("@daily", "UTC")
    assert [len(warnings_of(cron)) for cron in ("*/90 * * * *", "0 */36 * * *", "*/60 */24 * * *", "@daily")] == [
        1,
        1,
        0,
        0,
    ]
    assert "everyMs" in warnings_of("*/90 * * * *")[0]


@pytest.mark.parametrize("matches", [lambda _, start: repeat(start), lambda _, start: map(int, "x")])
def test_a_library_that_stands_still_or_fails_causes_an_error(monkeypatch, matches):
    monkeypatch.setattr(timing_module, "local_times", matches)
    with pytest.raises(FalconQError, match="has no next time"):
        first_run_ms(Timing("* * * * *", "UTC"), 1_800_000_000_000)


DAY_S = 86_400
PAST_CHANGES = {
    # A skipped day, a repeated day, and changes of a quarter of an hour and of three hours.
    "Pacific/Apia": 2011,
    "Pacific/Kwajalein": 1969,
    "Asia/Kathmandu": 1985,
    "Antarctica/Casey": 2020,
}
MINUTES = {"45": [45], "0": [0], "10,40": [10, 40], "*/20": [0, 20, 40]}
HOURS = {"*": range(24), "*/3": range(0, 24, 3), "*/2": range(0, 24, 2), "0-3,22-23": [0, 1, 2, 3, 22, 23], "2": [2]}


def changes_of(name, year):
    """Yields each second of the year at which the zone's clocks change."""

    def offset(second):
        return datetime.fromtimestamp(second, ZoneInfo(name)).utcoffset()

    first_s = int(datetime(year, 1, 1, tzinfo=UTC).timestamp())
    for start_s, end_s in pairwise(range(first_s, first_s + 375 * DAY_S, 7 * DAY_S)):
        if (after := offset(end_s)) != offset(start_s):
            yield start_s + bisect_left(
                range(start_s, end_s), True, key=lambda each, after=after: offset(each) == after
            )


def kinds_of_changes():
    """Returns a zone and a second for each pair of local times between which a clock changes."""
    kinds = {}
    for name, year in [*((name, 2027) for name in sorted(available_timezones()) if "/" in name), *PAST_CHANGES.items()]:
        for at_s in changes_of(name, year):
            before, after = (datetime.fromtimestamp(each, ZoneInfo(name)) for each in (at_s - 1, at_s))
            kinds.setdefault((before.time(), after.utcoffset() - before.utcoffset()), (name, at_s))
    return list(kinds.values())


def modelled_runs(readings, matches, *, is_fixed):
    """Reads a clock once a minute. A fixed time runs when the clock first reaches or passes it."""
    runs, reached = [], readings[0][1]
    for at_s, local in readings[1:]:
        is_due = not is_fixed and matches(local)
        while is_fixed and reached < local:
            reached += timedelta(minutes=1)
            is_due |= matches(reached)
        runs += [at_s * 1000] * is_due
    return runs


@pytest.mark.slow
def test_every_kind_of_clock_change_agrees_with_a_clock_that_is_read_each_minute():
    kinds = kinds_of_changes()
    assert {"Australia/LHI", "Pacific/Chatham", "Antarctica/Troll", *PAST_CHANGES} <= {name for name, _ in kinds}
    for name, change_s in kinds:
        reach_s = 26 * 3600 if name.startswith("Pacific/") else 5 * 3600
        seconds = range(change_s - reach_s, change_s + reach_s, 60)
        readings = [(each, datetime.fromtimestamp(each, ZoneInfo(name)).replace(tzinfo=None)) for each in seconds]
        for minute, hour in [*((minute, hour) for minute in MINUTES for hour in HOURS)]:
            timing = Timing(f"{minute} {hour} * * *", name)
            expected = modelled_runs(
                readings,
                lambda local, minutes=MINUTES[minute], hours=HOURS[hour]: (
                    local.minute in minutes and local.hour in hours
                ),
                is_fixed="*" not in minute + hour,
            )
            found = runs_after(timing, seconds[0] * 1000, anchor_ms=0)
            assert list(islice(found, len(expected))) == expected, timing
            assert next(found) > seconds[-1] * 1000, timing
            # A leader begins at the last run, and a request at any time.
            for after_ms in (*expected, *range((change_s - 7200) * 1000 - 1, (change_s + 7200) * 1000, 900_000)):
                if later := [each for each in expected if each > after_ms]:
                    assert first_run_ms(timing, after_ms) == later[0], (timing, after_ms)
