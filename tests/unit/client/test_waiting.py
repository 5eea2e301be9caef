"""Trouble with the cluster says nothing about a job, so it ends a wait only at its deadline."""

import math
from collections import Counter
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from falconq_cluster.client import JobInfo, JobUnknown, Unreachable, WaitTimeout
from falconq_cluster.client.calls.waiting import Connections, wait
from falconq_cluster.client.errors import FamilyMoving, Forbidden, NoLeader, Overloaded


def waiting(timeout_s):
    begun = wait("t", "1.0")
    begun.begin(timeout_s)
    return begun


@pytest.mark.parametrize("kind", [Unreachable, NoLeader, FamilyMoving, Overloaded])
def test_an_outage_is_outlasted_or_becomes_a_timeout(kind):
    assert waiting(math.inf).take(kind("trouble")) is None
    with pytest.raises(WaitTimeout, match="trouble"):
        waiting(0).take(kind("trouble"))


def test_a_refusal_and_an_unknown_outcome_end_the_wait():
    with pytest.raises(Forbidden):
        waiting(math.inf).take(Forbidden("no"))
    with pytest.raises(JobUnknown):
        waiting(math.inf).take(JobInfo(id="1.0", status="unknown", ended=True))


def test_waits_beyond_the_long_polls_share_a_few_lookups_and_none_outlasts_its_timeout(monkeypatch):
    connections = Connections()
    with ExitStack() as stack:
        taken = [stack.enter_context(connections.take()) for _ in range(400)]
    assert Counter(taken) == {True: 100, False: 10, None: 290}
    with connections.take() as is_long:
        assert is_long
    assert "waitMs" not in waiting(math.inf).next_poll(30, is_long=False).call.target
    assert waiting(math.inf).next_poll(30, is_long=None) is None
    monkeypatch.setattr("falconq_cluster.client.calls.waiting.GRACE_S", -1)
    with pytest.raises(WaitTimeout, match="too many waits"):
        waiting(0).next_poll(30, is_long=None)


def test_a_wait_without_a_long_poll_looks_again_soon_and_then_ever_less_often(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr("falconq_cluster.client.calls.waiting.time", clock)
    now, pauses, connections = 100.0, [], Connections()
    with ExitStack() as stack:
        for _ in range(100):
            stack.enter_context(connections.take())
        polls = wait("t", "1.0").polls(math.inf, connections)
        next(polls)
        for _ in range(15):
            next(polls)
            pauses.append(polls.send(JobInfo(id="1.0", status="waiting", ended=False)).seconds)
            now += pauses[-1]
    assert (pauses[:4], pauses[-1]) == (pytest.approx([0.05, 0.05, 0.05, 0.075]), pytest.approx(1))


def test_each_poll_is_bounded_and_sees_all_that_was_acknowledged():
    poll = waiting(math.inf).next_poll(30)
    assert poll.call.target.endswith("?consistency=linearizable&waitMs=10000")
    assert poll.timeout_s < math.inf
