"""How many jobs a worker leases ahead, and how many bytes it requests."""

import asyncio
import json
from types import SimpleNamespace

import pytest

from falconq_cluster.client.workers.engine.host import Host
from falconq_cluster.client.workers.engine.plan import Plan, RunState
from falconq_cluster.client.workers.engine.process import LAST_CHANCE_S
from falconq_cluster.client.workers.engine.stopping import SETTLE_S
from falconq_cluster.client.workers.handlers.middleware import Handling
from falconq_cluster.client.workers.handlers.watch import CANCEL_S
from falconq_cluster.client.workers.leasing.ahead import Pace
from falconq_cluster.client.workers.leasing.pulls import Pulls
from falconq_cluster.client.workers.options import STOP_S, WorkerOptions
from tests.unit.client.script import Script, delivery, problem, reply


def pace_after(*, together, every_s, count=100):
    """Returns the pace after `together` handlers have ended `count` times, and the time by then."""
    pace = Pace()
    pace.begun(0)
    for number in range(1, count + 1):
        pace.ended(together, number * every_s, is_busy=True)
    return pace, count * every_s


@pytest.mark.parametrize(
    ("together", "every_s", "expected"), [(10, 0.005, 40), (1, 0.005, 4), (10, 1.0, 0), (1, 0.0001, 190)]
)
def test_a_worker_expects_to_start_what_it_has_lately_finished_in_20_ms(together, every_s, expected):
    pace, now = pace_after(together=together, every_s=every_s)
    assert pace.soon_count(now) == pytest.approx(expected, rel=0.05)


def test_one_quick_job_is_no_evidence_for_many():
    pace, now = pace_after(together=1, every_s=0.00001, count=1)
    assert pace.soon_count(now) <= 2


def test_the_pace_falls_while_handlers_do_not_end_and_not_while_the_worker_waits_for_jobs():
    pace, now = pace_after(together=10, every_s=0.005)
    assert pace.soon_count(now + 1) < 10
    pace.ended(10, now + 0.005, is_busy=False)
    assert pace.soon_count(now + 1) >= 39


def pulls_answered(script, *answers, on_no_room=None):
    async def ask(call, timeout_s):
        await asyncio.sleep(0)
        return script.play(call, answers)

    options = WorkerOptions(concurrency=1, lease_ms=4_000, wait_ms=0, stop_s=None)
    state = RunState(Plan(ask, "", "t", "c", options, 30, 30, Handling()), Host(), is_draining=False)
    return Pulls(state, 4_000, None, on_no_room)


async def test_a_refusal_for_lack_of_room_is_reported_and_retried():
    refusals = []
    answers = problem("quota_exceeded"), reply({"deliveries": [delivery(0)]})
    pulled = await pulls_answered(Script(), *answers, on_no_room=lambda: refusals.append(1)).pull(1, {}, wait_ms=0)
    assert (len(pulled.jobs), refusals) == (1, [1])


async def test_pulls_grow_on_a_fast_link_and_shrink_on_a_slow_one(monkeypatch):
    script, times = Script(), iter([0, 0.1, 1, 1.1, 2, 4, 5, 5.1])
    monkeypatch.setattr(
        "falconq_cluster.client.workers.leasing.pulls.time", SimpleNamespace(monotonic=lambda: next(times))
    )
    pulls = pulls_answered(script, reply({"deliveries": [delivery(0) | {"message": "x" * 100_000}]}))
    for _ in range(4):
        await pulls.pull(10, {}, wait_ms=0)
    assert [json.loads(each.call.body)["maxBytes"] for each in script.sent] == [125_000, 250_000, 500_000, 250_000]


def test_the_default_stop_ends_before_an_orchestrator_kills_the_process():
    assert STOP_S + CANCEL_S + SETTLE_S + LAST_CHANCE_S < 30
