"""How long the jobs of a real machine wait and run, as the route and the metrics show it."""

from collections.abc import AsyncIterator

import pytest
from structlog.testing import capture_logs

from falconq_cluster.client.calls.identity import with_early_acks, worker_header
from falconq_cluster.server.broker.api.activity import HISTORY_MS
from falconq_cluster.server.gateway.parsing.workers import read_worker
from falconq_cluster.server.machine.commands.append import AppendMany, DedupeId, Part, ReleaseDelayed
from falconq_cluster.server.machine.commands.deliver import (
    AckAndAppend,
    AckRanges,
    LeaseEach,
    LeasePull,
    LeaseRange,
    ReportRuns,
    Settle,
    SettleItem,
    SettleKind,
)
from falconq_cluster.server.machine.commands.topics import DeleteTopic
from falconq_cluster.server.machine.format.records import pack_record
from tests.unit.server.gateway.rig import running_gateway
from tests.unit.server.machine.dead_topics import NONCE, settle
from tests.unit.server.node.watched_machine import Watched

LEASE_MS = 60_000


class Timed(Watched):
    def step(self, ms: int) -> None:
        """Lets elapsed time pass together with log time."""
        self.now_ms += ms


@pytest.fixture
async def node() -> AsyncIterator[Watched]:
    async with running_gateway(admin_tokens=["of-admins"]) as rig:
        watched = Timed(rig)
        with capture_logs() as watched.logs:
            yield watched
        assert not failures(watched)


def failures(node):
    return [line for line in node.logs if line["event"] == "job_timing_failed"]


def take(node, count=1, topic="t", nonce=NONCE, **more):
    """Returns the offsets that a pull has leased."""
    leased = node.result(LeasePull(0, topic, "c", count, 1 << 22, LEASE_MS, 0, nonce, 10_000, **more))
    return [each.messages.offset + n for each in leased.ranges for n in range(each.messages.count)]


async def timings(node, topic="t", token="of-admins"):
    node.wait()
    return (await node.get(f"activity?topic={topic}&consumer=c", token))["timings"]


async def medians(node, topic="t"):
    shown = await timings(node, topic)
    return shown["wait"]["medianMs"], shown["run"]["medianMs"]


def counted(node, kind, topic="t", consumer="c"):
    labels = {"shard": "shard-0", "topic": topic, "consumer": consumer}
    return node.registry.get_sample_value(f"falconq_consumer_job_{kind}_seconds_count", labels)


def ending(kind, ms=0):
    return Settle(0, "t", "c", [SettleItem(kind, 0, 0, NONCE, ms)])


STEP = AppendMany(
    0, "next", [Part(0, 0, 1, pack_record(b"1"))], may_create=True, dedupe_id=DedupeId("key", digest=bytes(16))
)


@pytest.mark.parametrize(
    "end",
    [
        ending(SettleKind.ACK),
        ending(SettleKind.NACK),
        ending(SettleKind.NACK, 600_000),
        ending(SettleKind.REJECT),
        ending(SettleKind.RELEASE, 600_000),
        AckRanges(0, "t", "c", [LeaseRange(0, 0, 1, NONCE)]),
        AckAndAppend(0, "t", "c", [(0, 0, NONCE)], STEP),
    ],
)
async def test_a_job_waits_until_its_delivery_and_runs_until_its_worker_ends_it(node, end):
    node.put("t", 1)
    node.wait(5)
    take(node)
    node.wait(50)
    node.command(ending(SettleKind.EXTEND, LEASE_MS))
    node.wait(20)
    node.command(end)
    assert await medians(node) == pytest.approx((5000, 70_000), abs=50)
    assert (counted(node, "wait"), counted(node, "run")) == (1, 1)


async def test_pulls_that_share_an_operation_are_measured(node):
    node.put("t", 1)
    node.wait(3)
    node.command(LeaseEach(0, "t", "c", LEASE_MS, 0, may_create=True, nonces=[NONCE, bytes(16)]))
    node.wait(2)
    settle(node, SettleKind.ACK, 0)
    assert await medians(node) == pytest.approx((3000, 2000), abs=50)


async def test_a_delivery_without_a_lease_has_only_a_wait(node):
    for topic in ("t", "committed"):
        node.put(topic, 1)
    node.wait(3)
    node.pull(consumer="c")
    take(node, topic="committed", auto_commit=True)
    for topic in ("t", "committed"):
        assert await medians(node, topic) == (pytest.approx(3000, abs=50), None)


async def test_neither_a_delay_nor_a_back_off_counts_as_waiting(node):
    node.put("t", 1, delay_ms=30_000)
    node.wait(30)
    node.command(ReleaseDelayed())
    node.wait(2)
    take(node)
    node.command(ending(SettleKind.NACK, 40_000))
    node.wait(45)
    assert take(node) == [0]
    settle(node, SettleKind.ACK, 0)
    assert (await timings(node))["wait"]["p95Ms"] == pytest.approx(2000, abs=50)
    assert (counted(node, "wait"), counted(node, "run")) == (1, 2)


async def test_a_lease_that_expires_or_is_released_has_no_run_time(node):
    node.put("t", 1)
    take(node)
    node.wait(5)
    settle(node, SettleKind.RELEASE, 0)
    assert take(node) == [0]
    node.wait(200)
    assert take(node, nonce=bytes(16)) == [0]
    assert (await medians(node))[1] is None


async def test_a_job_that_ended_within_a_snapshot_has_no_run_time(node, monkeypatch):
    node.put("t", 2)
    take(node)
    with monkeypatch.context() as snapshot:
        snapshot.setattr(node.timings, "applied", lambda applied: None)
        settle(node, SettleKind.ACK, 0)
    node.wait(40)
    take(node)
    node.wait(2)
    settle(node, SettleKind.ACK, 1)
    assert (await timings(node))["run"]["p95Ms"] == pytest.approx(2000, abs=50)


async def test_a_bug_in_measuring_is_logged_once_and_does_not_stop_the_log(node, monkeypatch):
    node.put("t", 3)
    with monkeypatch.context() as bug:
        bug.setattr("falconq_cluster.server.broker.api.timings.Samples.add", lambda *_: 1 / 0)
        for offset in (0, 1):
            assert take(node) == [offset]
            node.wait(5)
    assert len(failures(node)) == 1
    node.logs.clear()
    take(node)
    assert (await medians(node))[0] == pytest.approx(10_000, abs=50)


async def test_slow_jobs_count_in_their_true_proportion_wherever_they_are_in_a_pull(node):
    """The first tenth of each pull is slow, and so are all jobs of the quiet times in between."""
    for _ in range(100):
        for count in (100, 1, 1):
            node.put("t", count)
            offsets = take(node, count)
            slow_count = max(count // 10, 1)
            settle(node, SettleKind.ACK, *offsets[slow_count:])
            node.step(900)
            settle(node, SettleKind.ACK, *offsets[:slow_count])
    run = (await timings(node))["run"]
    assert (run["medianMs"], run["p95Ms"]) == pytest.approx((0, 900), abs=50)
    assert counted(node, "run") == pytest.approx(10_200, rel=0.2)
    assert len(node.timings.of(("t", "c")).runs) < 500


async def test_many_busy_queues_share_a_bounded_number_of_samples(node):
    topics = [f"t{number}" for number in range(400)]
    for topic in topics:
        node.put(topic, 10)
    for _ in range(10):
        node.command(*(LeasePull(0, topic, "c", 1, 1 << 22, LEASE_MS, 0, NONCE, 0) for topic in topics))
        node.wait()
    assert 400 < sum(len(node.timings.of((topic, "c")).waits) for topic in topics) < 2000


async def test_the_history_shows_a_change_and_ends_after_15_minutes(node):
    for seconds in (1, 4):
        node.put("t", 1)
        offsets = take(node)
        node.wait(seconds)
        settle(node, SettleKind.ACK, *offsets)
        node.wait(200)
    run = (await timings(node))["run"]
    assert [point["medianMs"] for point in run["history"]] == pytest.approx([1000, 4000], abs=50)
    assert run["medianMs"] == run["history"][-1]["medianMs"]
    node.wait(HISTORY_MS // 1000)
    assert (await timings(node))["run"] == {"medianMs": None, "p95Ms": None, "history": []}
    assert node.timings.of(("t", "c")) is None


async def test_only_a_token_that_may_consume_the_topic_sees_its_timings(node):
    node.put("t", 1)
    node.work("t", 1)
    node.rig.tokens.give("app-1", "publish", "consume:other")
    node.rig.tokens.give("own-1", "consume:t")
    assert await timings(node, token="app-1") is None
    assert (await timings(node, token="own-1"))["wait"]["history"]


@pytest.mark.parametrize(("is_leader", "term"), [(False, 1), (True, 2)])
async def test_every_node_shows_a_job_but_only_the_leader_of_its_entry_exports_it(node, is_leader, term):
    node.raft.is_leader, node.raft.term = is_leader, term
    node.put("t", 1)
    node.work("t", 1)
    assert None not in await medians(node)
    assert (counted(node, "wait"), counted(node, "run")) == (None, None)


async def test_queues_beyond_the_limit_are_added_up_until_a_deleted_one_makes_room(node):
    for topic in "abcd":
        node.put(topic, 2)
        node.work(topic, 1)
    assert [counted(node, "run", topic) for topic in "abcd"] == [1, 1, None, None]
    assert counted(node, "run", "(other)", "(other)") == 2
    node.command(LeasePull(0, "a", "c", 1, 1 << 22, LEASE_MS, 0, NONCE, 0), DeleteTopic(0, "a", 0))
    node.wait(5)
    node.work("d", 1)
    assert [counted(node, "run", topic) for topic in "abcd"] == [None, 1, None, 1]


async def test_a_worker_that_acknowledges_early_has_no_run_time(node):
    worker = read_worker(with_early_acks(worker_header())["Worker-Info"])
    node.workers.named.seen("t", "c", worker)
    node.put("t", 1)
    node.wait(2)
    [offset] = take(node, nonce=worker.tagged(NONCE))
    node.wait(3)
    node.command(Settle(0, "t", "c", [SettleItem(SettleKind.ACK, 0, offset, worker.tagged(NONCE))]))
    assert (await medians(node), counted(node, "run")) == ((2000, None), None)


@pytest.mark.parametrize(
    ("ran_ms", "expected"), [(1000, (4000, 1000)), (60_000, (2000, 3000))], ids=["true", "too long"]
)
async def test_the_time_for_which_a_worker_has_prefetched_a_job_counts_as_waiting(node, ran_ms, expected):
    worker = read_worker(worker_header(prefetches=True)["Worker-Info"])
    node.workers.named.seen("t", "c", worker)
    node.put("t", 1)
    node.wait(2)
    [offset] = take(node, nonce=worker.tagged(NONCE))
    node.wait(3)
    node.command(ReportRuns(0, "t", "c", [(0, offset, worker.tagged(NONCE), ran_ms)]))
    node.command(Settle(0, "t", "c", [SettleItem(SettleKind.ACK, 0, offset, worker.tagged(NONCE))]))
    assert await medians(node) == expected
