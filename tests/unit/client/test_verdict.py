"""What a supervisor makes of a dead child: the table of `supervisor/verdict.py`."""

import signal

import pytest

from falconq_cluster.client.workers.leasing.outcomes import Crashed, Exited
from falconq_cluster.supervisor.shared import HELD, RUNNING, SUCCEEDED, Access, Entry, Queue, Report
from falconq_cluster.supervisor.verdict import FLUSH_FAILED, End, judge

LIMIT_S = 20.0
KILLED, EXITED = End(-signal.SIGKILL, 1.0), End(0, 1.0)
AT_LIMIT = End(None, LIMIT_S + 3, frozen_s=LIMIT_S, is_at_limit=True)
HUNG = ("it hung", None)


def report(**fields):
    queue = Queue("t", "c", Access((), None, None, None, is_direct=False), {}, 1000, LIMIT_S)
    flags = "is_ready is_stopping is_retiring is_spent handles_hangup must_be_killed has_ended_cleanly"
    usual = {"at": 0.0, "queues": [queue], "stop_s": 1.0, "given_up": {}, "exit_code": None}
    return Report(**usual | dict.fromkeys(flags.split(), False) | fields)


def fate(outcomes, name):
    outcome = outcomes.get(name, "released")
    if isinstance(outcome, Crashed):
        return "crashed" if outcome.is_alone else "suspected"
    if isinstance(outcome, Exited):
        return "rejected"
    return outcome if isinstance(outcome, str) else "acked" if outcome is None else "failed"


@pytest.mark.parametrize(
    ("states", "given_up", "end", "expected"),
    [
        ([SUCCEEDED, HELD, RUNNING], {}, KILLED, "acked released crashed"),
        ([RUNNING, RUNNING], {}, KILLED, "suspected suspected"),
        ([RUNNING], {}, KILLED._replace(must_stop=True), "crashed"),
        ([RUNNING], {}, EXITED, "rejected"),
        ([RUNNING], {}, EXITED._replace(code=1), "crashed"),
        ([RUNNING, RUNNING], {}, EXITED, "suspected suspected"),
        ([RUNNING], {}, AT_LIMIT, "crashed"),
        ([RUNNING, RUNNING], {}, AT_LIMIT, "suspected suspected"),
        ([RUNNING], {}, End(None, 10.0, frozen_s=9.0, must_stop=True), "crashed"),
        ([RUNNING], {}, End(None, 10.0, must_stop=True), "released"),
        ([RUNNING] * 3, {"0": HUNG, "1": None, "2": HUNG}, End(None, LIMIT_S + 3), "failed released suspected"),
        ([RUNNING, RUNNING], {"0": HUNG}, KILLED, "failed suspected"),
    ],
)
def test_each_job_gets_its_outcome(states, given_up, end, expected):
    entries = [Entry(state, 0, str(number), "1.0", number / 10, b"") for number, state in enumerate(states)]
    outcomes = judge(report(given_up=given_up), entries, end).outcomes
    assert [fate(outcomes, each.id) for each in entries] == expected.split()


@pytest.mark.parametrize(
    ("fields", "has_job", "end", "exit_code"),
    [
        (None, False, End(3, 1.0), 3),
        (None, False, End(-signal.SIGTERM, 1.0), 0),
        ({}, True, KILLED, None),
        ({}, True, KILLED._replace(must_stop=True), 1),
        ({}, False, KILLED, 1),
        ({}, True, AT_LIMIT, None),
        ({"exit_code": 0}, False, EXITED, 0),
        ({"exit_code": 0}, False, End(FLUSH_FAILED, 1.0), 0),
        ({"exit_code": 0, "is_spent": True}, False, EXITED, None),
        ({"exit_code": 77, "is_retiring": True}, False, End(None, 1.0), 77),
    ],
)
def test_a_child_is_replaced_unless_another_would_end_in_the_same_way(fields, has_job, end, exit_code):
    entries = [Entry(RUNNING, 0, "0", "1.0", 0.0, b"")] * has_job
    assert judge(None if fields is None else report(**fields), entries, end).exit_code == exit_code
