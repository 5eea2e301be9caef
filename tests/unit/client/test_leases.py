"""The bookkeeping of a worker's leases."""

import time

import pytest

from falconq_cluster.client import Progress, Unreachable
from falconq_cluster.client.answers import FailedLease, Settled
from falconq_cluster.client.errors import UnknownField
from falconq_cluster.client.workers.leasing.leases import Leases, Source, as_ranges
from falconq_cluster.testing import make_job
from tests.unit.client.script import LOST, Script, problem

SOURCE = Source("jobs", "workers")


def test_leases_that_fail_for_the_same_reason_share_one_warning(caplog):
    leases, source, ids = Leases(30_000), Source("jobs", "workers"), [f"0.{offset}.ab" for offset in range(300)]
    leases.hold(source, ids)
    leases.acknowledge(source, ids)
    failed = [FailedLease(each, "lease_lost", "expired" if each != ids[-1] else "purged") for each in ids]

    leases.complete(leases.next_request(), Settled(0, failed))

    assert caplog.messages == [
        "A message of topic jobs may be redelivered (and 298 more): expired",
        "A message of topic jobs may be redelivered: purged",
    ]


@pytest.mark.parametrize("is_carried", [False, True])
@pytest.mark.parametrize(("took_s", "warns"), [(1, False), (31, True)])
def test_a_repeated_ack_that_finds_its_lease_gone_warns_only_if_that_can_have_expired(
    monkeypatch, caplog, is_carried, took_s, warns
):
    now = 1000.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    leases, gone = (
        Leases(30_000),
        problem("lease_lost", details={"ok": 0, "failed": [{"id": "a", "code": "lease_lost"}]}),
    )
    leases.hold(SOURCE, ["a"])
    leases.acknowledge(SOURCE, ["a"])
    if is_carried:
        leases.acks_sent(SOURCE, leases.take_acks(SOURCE), failed=["a"])
    request = leases.next_request()
    now += took_s
    leases.complete(request, Script().play(request.call, [gone] if is_carried else [LOST, gone]))
    assert (leases.is_settled, "may be redelivered" in caplog.text) == (True, warns)


def test_no_pull_carries_acks_until_the_failed_ones_have_had_their_own_request():
    leases = Leases(30_000)
    leases.hold(SOURCE, ["a", "b", "c"])
    leases.acknowledge(SOURCE, ["a"])
    leases.acks_sent(SOURCE, leases.take_acks(SOURCE), failed=["a"])
    leases.acknowledge(SOURCE, ["b"])
    assert leases.take_acks(SOURCE) == []
    leases.complete(leases.next_request(), Settled(ok=2))
    leases.acknowledge(SOURCE, ["c"])
    assert leases.take_acks(SOURCE) == ["c"]


def test_a_lease_is_extended_while_its_ack_waits_in_a_pull(monkeypatch):
    now = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now)
    leases = Leases(4_000)
    leases.hold(SOURCE, ["a"])
    leases.acknowledge(SOURCE, ["a"])
    acks = leases.take_acks(SOURCE)
    assert leases.next_request() is None
    now += 1.1
    assert leases.next_request().extended == ["a"]
    leases.acks_sent(SOURCE, acks, failed=[])
    now += 1.1
    assert leases.next_request() is None


@pytest.mark.parametrize(("took_s", "idle_s"), [(0, 1), (0.25, 0.75), (1.25, 0)])
def test_the_time_that_a_failed_settlement_took_counts_toward_the_pause_before_its_retry(monkeypatch, took_s, idle_s):
    now = 1000.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    leases = Leases(30_000)
    leases.hold(SOURCE, ["a"])
    leases.acknowledge(SOURCE, ["a"])
    request = leases.next_request()
    now += took_s
    leases.complete(request, Unreachable("no node responds"))
    assert leases.idle_s() == idle_s


def test_only_successive_leases_of_one_pull_become_a_range():
    ids = ["0.8.ab", "0.9.ab", "0.10.ab", "0.12.ab", "0.13.cd", "1.14.cd", "1.15.cd", "other"]
    assert as_ranges(ids) == ["0.8-10.ab", "0.12.ab", "0.13.cd", "1.14-15.cd", "other"]


def test_an_outcome_waits_for_its_last_progress_through_an_outage():
    leases = Leases(30_000)
    leases.hold(SOURCE, ["a"])
    leases.report(Progress("a", 1))
    leases.complete(leases.next_request(), Settled(1))
    leases.report(Progress("a", 2))
    leases.acknowledge(SOURCE, ["a"])
    assert leases.take_acks(SOURCE) == []

    bodies = []
    for result in (Unreachable("no node responds"), Settled(1), Settled(1)):
        leases.flush()
        bodies.append((request := leases.next_request()).call.body)
        leases.complete(request, result)

    assert bodies == [b'{"progress":[{"id":"a","progress":2}]}'] * 2 + [b'{"ack":["a"]}']
    assert leases.is_settled


@pytest.mark.parametrize("refusal", [UnknownField("progress"), Settled(0, [FailedLease("a", "bad_request", "large")])])
def test_refused_progress_warns_once_and_costs_no_outcome(refusal, caplog):
    leases, acked = Leases(30_000), []
    for name in "ab":
        leases.hold(SOURCE, [name])
        leases.report(Progress(name, 1))
        leases.acknowledge(SOURCE, [name])
        while request := leases.next_request():
            acked += request.outcomes.ack if request.outcomes else []
            leases.complete(request, refusal if request.progress else Settled(1))
    assert (acked, len(caplog.messages)) == (["a", "b"], 1)


def test_a_job_for_tests_has_progress_and_can_be_cancelled():
    job = make_job("report", progress={"page": 2}, is_cancelled=True)
    assert (job.progress, job.is_cancelled, job.job_id) == ({"page": 2}, True, job.id)
    requested = make_job("report", cancel_requested=True)
    assert (job.cancel_requested, requested.cancel_requested, requested.is_cancelled) == (False, True, True)
    job.set_progress(3)
    with pytest.raises(ValueError, match="the progress has 1025 bytes"):
        job.set_progress("x" * 1023)
    assert job.progress == 3
