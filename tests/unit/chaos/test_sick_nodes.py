"""The runs that measure a sick node, and their controls, convict what they should and prove nothing without a fault."""

import threading
from dataclasses import replace
from itertools import product, repeat
from pathlib import Path

import pytest

from chaos.comparison.table import Comparison, Side, Turn
from chaos.experiment import load, load_all, role_of
from chaos.failover.backlog import Backlog
from chaos.failover.table import Row
from chaos.failover.users import KINDS, LANGUAGES, ROUTES, name_of
from chaos.faults.effects import NotInForceError, pulsed
from chaos.judge.operations import NANOSECONDS, Fault, History, Wait

CHAOS = Path(__file__).parents[3] / "chaos"
DIRECT, BALANCED = "Python waiting worker, direct", "TypeScript publisher, balanced"
TURN = Turn(seconds=10, acknowledged_count=1000, errors={"overloaded": 3}, wait_seconds=2, election_count=1)


def row_of(waits: dict[str, float], *, drops: tuple[int, ...] = (), repeat_count: int = 0) -> Row:
    """All waits begin with a fault of ten seconds on n1, at the second 100."""
    start = 100 * NANOSECONDS
    seconds = {name_of(*each): 0.1 for each in product(LANGUAGES, KINDS, ROUTES)} | {"n1": 10} | waits
    history = History(faults=[Fault("pause", "pause", start, 110 * NANOSECONDS)])
    history.waits = {name: [Wait(start, start + int(each * NANOSECONDS))] for name, each in seconds.items() if each}
    row = Row("pause", repeat_count=repeat_count)
    row.measure(history, load(CHAOS / "gray/pause.yaml"), "n1", [each * NANOSECONDS for each in drops], 1.5)
    return row


@pytest.mark.parametrize(
    ("waits", "drops", "kind"),
    [
        ({DIRECT: 1.4, BALANCED: 2.9}, (), "valid"),
        ({DIRECT: 1.6}, (104,), "invalid"),
        ({BALANCED: 6.9}, (104,), "valid"),
        ({BALANCED: 7.1}, (104, 108), "invalid"),
        ({BALANCED: 3.1}, (), "invalid"),
        ({BALANCED: 3.1}, (90, 111), "invalid"),
        ({"n1": 0.1}, (), "void"),
        ({DIRECT: 0}, (), "void"),
    ],
)
def test_pauses_are_held_against_their_limits_and_behind_the_balancer_count_from_the_drop(waits, drops, kind):
    assert row_of(waits, drops=drops).kind == kind


def test_a_finished_job_that_runs_again_convicts_the_row():
    backlog = Backlog(1)
    for t in (0, 10):
        backlog.began(7, t)
        backlog.ended(7, t + 1)
    assert row_of({}, repeat_count=backlog.repeat_count).problems == ["1 finished jobs ran again"]


def test_a_job_is_stranded_if_its_first_delivery_reached_no_handler():
    backlog = Backlog(4)
    for job, delivery_count in ((1, 1), (1, 2), (2, 2)):
        backlog.began(job, 0, delivery_count)
    assert backlog.stranded_count == 1


def test_a_worker_pauses_only_while_it_has_both_room_and_a_waiting_job():
    backlog = Backlog(1)
    backlog.published(1, 100)
    backlog.published(2, 100)
    assert backlog.began(1, 103) == 3
    backlog.ended(1, 150)
    assert backlog.began(2, 157) == 7
    backlog.ended(2, 160)
    assert backlog.began(3, 500) == 0
    backlog.published(3, 501)
    backlog.ended(3, 502)
    assert backlog.is_empty
    backlog.published(4, 600)
    assert backlog.pause_until(900) == 300


@pytest.mark.parametrize(
    ("changes", "kind"),
    [
        ({"acknowledged_count": 951, "election_count": 0}, "valid"),
        ({"acknowledged_count": 949}, "invalid"),
        ({"election_count": 2}, "invalid"),
        ({"errors": {"not_ready": 1}}, "invalid"),
        ({"wait_seconds": 0.1}, "void"),
    ],
)
def test_a_control_allows_no_new_election_or_error_and_five_percent_of_the_rate(changes, kind):
    sides = Side("base", [TURN]), Side("ours", [replace(TURN, **changes)])
    assert Comparison(load(CHAOS / "controls/overload.yaml"), *sides).kind == kind


@pytest.mark.parametrize(
    ("changes", "kind"),
    [
        ({"election_count": TURN.election_count + 2, "errors": {"outcome_unknown": 1}}, "valid"),
        ({"election_count": TURN.election_count + 20}, "invalid"),
        ({"election_count": 0, "errors": {"outcome_unknown": 1}}, "invalid"),
    ],
)
def test_a_control_with_long_stalls_allows_a_few_elections_and_their_errors(changes, kind):
    sides = Side("base", [TURN]), Side("ours", [replace(TURN, **changes)])
    assert Comparison(load(CHAOS / "controls/stalls-common.yaml"), *sides).kind == kind


@pytest.mark.parametrize(
    ("counts", "is_close"),
    [([1000, 990, 1010], False), ([900, 890, 910], False), ([1100, 850, 1050], True), ([1000, 800, 900], True)],
)
def test_a_control_asks_for_more_turns_while_noise_could_explain_its_pass_or_its_failure(counts, is_close):
    sides = Side("base", [TURN] * 3), Side("ours", [replace(TURN, acknowledged_count=count) for count in counts])
    assert Comparison(load(CHAOS / "controls/overload.yaml"), *sides).is_too_close_to_call == is_close


def test_each_fault_is_aimed_at_both_roles_unless_its_clients_are_relayed():
    files = [CHAOS / "gray/one-way-in.yaml", CHAOS / "gray/other-shard-paused.yaml"]
    assert [(each.name, role_of(each.only_fault(None).spec)) for each in load_all(files, ["leader", "follower"])] == [
        ("one-way-in-leader", "leader"),
        ("one-way-in-follower", "follower"),
        ("other-shard-paused", "leader"),
    ]


def test_each_pulse_is_ended_and_pulses_without_any_effect_do_not_count():
    calls, has_repeated = [], threading.Event()

    def end():
        calls.append("end")
        if len(calls) > 2:
            has_repeated.set()
        raise NotInForceError

    end_all = pulsed(lambda: calls.append("begin") or end, repeat((0.001, 0.001)))
    assert has_repeated.wait(60)
    with pytest.raises(NotInForceError):
        end_all()
    assert calls == ["begin", "end"] * (len(calls) // 2)
