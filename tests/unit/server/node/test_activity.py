"""The activity of a real machine, as the routes show it: rates, history, the state of workers, and who may see what."""

from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import patch

import pytest

from falconq_cluster.server.machine.commands.consumers import (
    ConsumerSettings,
    Ordering,
    PauseConsumer,
    Seek,
    SetConsumer,
    SetRatedConsumer,
    Start,
    StartKind,
)
from falconq_cluster.server.machine.commands.deliver import LeasePull, Settle, SettleItem, SettleJobs, SettleKind
from falconq_cluster.server.machine.commands.topics import ConfigureTopic, DeleteTopic, Purge
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import Rate, Retention, TopicConfig, TopicSettings
from falconq_cluster.server.node.monitoring.activity import SERIES_WORK, STEP_WORK
from tests.unit.server.gateway.rig import running_gateway
from tests.unit.server.machine.dead_topics import NONCE, settle
from tests.unit.server.node.watched_machine import Watched

HOUR_MS = 3_600_000


@pytest.fixture
async def node() -> AsyncIterator[Watched]:
    async with running_gateway(admin_tokens=["of-admins"]) as rig:
        yield Watched(rig)


def rates(counts: Any) -> tuple[float, float, float]:
    return counts["publishRate"], counts["deliveryRate"], counts["ackRate"]


async def test_topics_are_listed_with_their_worst_consumers_and_without_dead_letter_topics(node: Watched) -> None:
    async def listed(query: str) -> list[str]:
        return [row["topic"] for row in (await node.get(f"topics?{query}"))["topics"]]

    node.put("abandoned", 50)
    node.subscribe("abandoned")
    node.put("idle", 1)
    node.wait(2)
    node.put("failing", 10)
    node.work("failing", 6, SettleKind.REJECT)
    node.work("failing", 1, SettleKind.NACK)
    node.subscribe("failing", "a")
    node.subscribe("failing", "z")
    node.wait()
    assert await listed("sort=name&order=asc") == ["abandoned", "failing", "failing.dead", "idle"]
    assert await listed("hide=dead_letter_topics") == ["failing", "abandoned", "idle"]
    assert await listed("status=unhealthy") == ["failing", "abandoned"]
    assert (await listed("status=failing"), await listed("status=needs_attention")) == (["failing"], [])
    assert (await node.get("activity"))["totals"]["unhealthyTopics"] == 2
    [row] = (await node.get("topics?topic=failing&consumers=2"))["topics"]
    worst = [(each["consumer"], each["backlog"], each["returned"]) for each in row["worstConsumers"]]
    assert worst == [("c", 4, 1), ("a", 10, 0)]


async def test_rates_count_dead_letters_as_delivered_but_not_as_acknowledged_or_published(node: Watched) -> None:
    for _ in range(40):
        node.put("t", 10)
        node.work("t", 6)
        node.work("t", 1, SettleKind.REJECT)
        node.wait()
    for path in ("activity", "activity?topic=t", "activity?topic=t&consumer=c"):
        report = await node.get(path)
        assert (rates(report["totals"]), report["totals"]["backlog"]) == ((10, 7, 6), 120)
        assert {rates(point) for point in report["history"]} == {(10, 7, 6)}
        assert [point["backlog"] for point in report["history"]] == list(range(15, 121, 15))
    assert (await node.get("activity"))["totals"]["deadLetters"] == 40
    assert (await node.consumer("t"))["status"] == "falling_behind"


@pytest.mark.parametrize(("per_second", "status"), [(5, "rate_limited"), (50, "catching_up")])
async def test_a_consumer_at_its_rate_is_told_from_one_with_too_few_workers(node, per_second, status):
    node.put("t", 1000)
    node.command(SetRatedConsumer(0, "t", "c", ConsumerSettings(), rate=Rate(per_second, 1000, 20)))
    for _ in range(40):
        node.work("t", 10)
        node.stepped_ms -= 1000  # Elapsed time passes too.
        node.wait()
    row = await node.consumer("t")
    assert (row["status"], row["needsAttention"]) == (status, False)
    assert (("t", "c") in node.sampler.rate_limited) == (status == "rate_limited")


@pytest.mark.parametrize(("backlog", "reports", "is_stalled"), [(5, False, True), (5, True, False), (0, False, False)])
async def test_a_long_job_is_stalled_only_without_progress_while_others_wait(node, backlog, reports, is_stalled):
    node.put("t", 1 + backlog)
    node.command(LeasePull(0, "t", "c", 1, 1 << 20, HOUR_MS, 0, NONCE, 0))
    for second in range(310):  # No job has ended yet, so the first one may take `long_job_ms`.
        if reports and not second % 20:
            node.command(SettleJobs(0, "t", "c", [SettleItem(SettleKind.PROGRESS, 0, 0, NONCE)], [b"%d" % second], {}))
        node.workers.heard([("t", "c")])
        node.wait()
    assert ((await node.consumer("t"))["status"] == "stalled") == is_stalled


async def test_seeks_purges_expiry_and_replays_are_no_traffic(node: Watched) -> None:
    node.put("t", 50, ttl_ms=1000)
    node.put("t", 50)
    node.subscribe("t")
    node.wait(40)
    node.work("t", 30)
    node.wait()
    node.command(Seek(0, "t", "c", Start(StartKind.LATEST), ()))
    node.wait()
    node.command(Seek(0, "t", "c", Start(StartKind.EARLIEST), ()))
    node.wait()
    node.command(Purge(0, "t"))
    node.wait()
    node.raft.is_serving = False
    node.put("t", 9)
    node.wait()
    node.raft.is_serving = True
    node.work("t", 9)
    node.wait()
    totals = (await node.get("activity"))["totals"]
    assert (rates(totals), totals["backlog"]) == ((0, 1, 1), 0)


async def test_a_consumer_says_whether_it_has_workers_and_when_it_will_have_caught_up(node: Watched) -> None:
    node.put("t", 1000)
    node.subscribe("t")
    node.wait(10)
    row = await node.consumer("t")
    assert (row["status"], row["lastPullAt"], row["needsAttention"]) == ("no_workers", None, True)
    for _ in range(40):
        node.work("t", 10)
        node.wait()
    row = await node.consumer("t")
    assert (row["status"], row["catchUpMs"], row["needsAttention"]) == ("catching_up", 60_000, False)
    for _ in range(61):
        node.workers.heard([("t", "c")])
        node.wait()
    assert (await node.consumer("t"))["status"] == "stalled"
    node.command(Purge(0, "t"))
    node.wait()
    assert (await node.consumer("t"))["status"] == "keeping_up"
    node.wait(60)
    row = await node.consumer("t")
    assert (row["status"], row["needsAttention"]) == ("no_workers", False)


async def test_jobs_are_unattended_while_they_are_due_and_no_worker_takes_them(node: Watched) -> None:
    node.put("t", 3)
    node.command(LeasePull(0, "t", "c", 3, 1 << 20, 200_000, 0, NONCE, 0))
    node.command(Settle(0, "t", "c", [SettleItem(SettleKind.NACK, 0, 0, NONCE, 300_000)]))
    counts = []
    for seconds in (190, 20, 100):  # Nothing is due, then two leases have expired, and then the retry is due too.
        node.stepped_ms -= 1000 * seconds
        node.wait(seconds)
        counts.append(node.sampler.unattended.get(("t", "c")))
    assert counts == [None, 2, 3]
    node.command(PauseConsumer(0, "t", "c", is_paused=True))
    node.wait()
    assert not node.sampler.unattended


async def test_only_a_work_queue_is_unattended_before_its_first_worker(node: Watched) -> None:
    given = TopicSettings(retention=Retention(acked=True), overflow="reject")
    node.command(ConfigureTopic(0, "t", 0, is_change=False, given=given, later=LaterTopicSettings(is_work_queue=True)))
    for topic in ("t", "log"):
        node.put(topic, 5)
    node.wait()
    assert node.sampler.unattended == {("t", ""): 5}
    [row] = (await node.get("topics?status=unhealthy"))["topics"]
    assert (row["topic"], row["attention"]) == ("t", ["no_workers"])
    node.rig.tokens.give("app-1", "publish")
    for token, expected in (("of-admins", (5, 1)), ("app-1", (0, 0))):
        totals = (await node.get("activity", token))["totals"]
        assert (totals["backlog"], totals["unhealthyTopics"]) == expected
    node.work("t", 1)
    node.wait()
    assert not node.sampler.unattended
    [row] = (await node.get("topics?topic=t"))["topics"]
    assert (row["attention"], row["totals"]["backlog"]) == ([], 4)


async def test_a_busy_worker_and_a_temporary_subscription_leave_no_job_unattended(node: Watched) -> None:
    node.put("t", 5)
    node.command(LeasePull(0, "t", "c", 1, 1 << 20, HOUR_MS, 0, NONCE, 0))
    node.command(SetConsumer(0, "t", "temporary", ConsumerSettings(expire_after_ms=600_000)))
    node.wait(90)
    assert not node.sampler.unattended


async def test_the_history_is_bounded_in_time_and_series_and_its_totals_stay_whole(node: Watched) -> None:
    node.wait(1000)
    for number in range(10):
        node.put(f"t{number}", 5)
    node.wait(5)
    history = node.sampler.latest().history
    assert len(history) <= 182
    assert max(len(interval.counts) for interval in history) == 8
    whole, kept, dropped = [await node.get(f"activity{query}") for query in ("", "?topic=t0", "?topic=t9")]
    assert [each["history"][-1]["publishRate"] for each in (whole, kept)] == [10, 1]
    assert [each["historyComplete"] for each in (whole, kept, dropped)] == [True, True, False]
    assert len(whole["history"]) >= 180


async def test_the_backlog_of_a_deleted_topic_stays_in_the_history(node: Watched) -> None:
    node.put("t", 7)
    node.subscribe("t")
    node.wait(5)
    node.command(DeleteTopic(0, "t", 0))
    node.wait(5)
    assert [point["backlog"] for point in (await node.get("activity"))["history"]] == [7, 0]


async def test_a_token_learns_nothing_of_other_topics_and_of_consumers_only_with_its_role(node: Watched) -> None:
    node.rig.tokens.give("app-1", "consume:own*", "publish:sent")
    node.rig.tokens.give("scraper-1", "metrics")
    for topic, count in (("own", 10), ("sent", 100), ("secret", 1000)):
        node.put(topic, count)
        node.put(topic, 1, delay_ms=10**6)
        node.work(topic, 5)
    node.wait(5)
    report = await node.get("activity", "app-1")
    counts = [report["totals"][name] for name in ("topics", "consumers", "stored", "delayed", "backlog")]
    assert counts == [2, 1, 110, 2, 5]
    assert [(*rates(point), point["backlog"]) for point in report["history"]] == [(22.4, 1, 1, 5)]
    assert report["roles"]["consume"] == ["own*"]
    topics = await node.get("topics?sort=backlog", "app-1")
    assert [(row["topic"], row["totals"]["backlog"]) for row in topics["topics"]] == [("own", 5), ("sent", 0)]
    topics = await node.get("topics?sort=backlog&consumers=1", "app-1")
    assert [len(row["worstConsumers"]) for row in topics["topics"]] == [1, 0]
    status = topics["topics"][0]["worstConsumers"][0]["status"]
    assert [row["topic"] for row in (await node.get(f"topics?status={status}", "app-1"))["topics"]] == ["own"]
    assert (topics["total"], (await node.get("consumers", "app-1"))["total"]) == (2, 1)
    missing = await node.get("activity?topic=missing", "app-1")
    for query in ("topic=secret", "topic=secret&consumer=c", "topic=sent&consumer=c"):
        assert await node.get(f"activity?{query}", "app-1") == missing
        assert await node.get(f"consumers?{query}", "app-1") == {"consumers": [], "total": 0}
    assert (await node.get("activity", "scraper-1"))["totals"] == missing["totals"]


async def test_long_lists_are_sampled_in_steps_and_filtered_sorted_and_paged_as_a_whole(node: Watched) -> None:
    names = [f"t{number:04}" for number in range(1100)]
    for name in names:
        node.add_topic(name, TopicConfig())
    for name, count in (("t1099", 30), ("t0003", 10), ("t0700", 20)):
        node.put(name, count)
        node.subscribe(name, "Mailer")
    with patch.object(node.clock, "call_later", wraps=node.clock.call_later) as call_later:
        node.wait()
    assert call_later.call_count > len(names) * SERIES_WORK // STEP_WORK
    for query, expected in (
        ("max=5", ["t1099", "t0700", "t0003", "t0000", "t0001"]),
        ("sort=name&order=asc&offset=498&max=4", names[498:502]),
        ("sort=name&offset=1098", ["t0001", "t0000"]),
        ("filter=T10+99", ["t1099"]),
        ("offset=2000", []),
    ):
        assert [row["topic"] for row in (await node.get(f"topics?{query}"))["topics"]] == expected, query
    page = await node.get("consumers?filter=t0/mail&status=needs_attention&max=1")
    assert ([row["topic"] for row in page["consumers"]], page["total"]) == (["t0700"], 2)
    for query in ("consumer=c", "sort=colour", "max=101"):
        await node.get(f"consumers?{query}", status=400)


async def test_a_failing_consumer_without_a_backlog_comes_before_those_with_one(node: Watched) -> None:
    for topic, count in (("unread", 1000), ("rejected", 10)):
        node.put(topic, count)
        node.subscribe(topic)
    node.wait(2)
    node.work("rejected", 10, SettleKind.REJECT)
    node.wait()
    rows = [(row["status"], row["backlog"]) for row in (await node.get("consumers"))["consumers"]]
    assert rows == [("failing", 0), ("no_workers", 1000)]


def pass_time(node: Watched, seconds: int) -> None:
    """Lets elapsed time pass too, while a worker of `t` waits for messages."""
    for _ in range(seconds):
        node.workers.heard([("t", "c")])
        node.stepped_ms -= 1000
        node.wait()


def take(node: Watched, count: int) -> list[int]:
    """Leases messages for 12 hours."""
    ranges = node.result(LeasePull(0, "t", "c", count, 1 << 22, 12 * HOUR_MS, 0, NONCE, 0)).ranges
    return [each.messages.offset + number for each in ranges for number in range(each.messages.count)]


def fail(node: Watched, offsets: list[int], delay_ms: int) -> None:
    node.command(Settle(0, "t", "c", [SettleItem(SettleKind.NACK, 0, each, NONCE, delay_ms) for each in offsets]))


async def verdict(node: Watched) -> tuple[str, list[str], int, int]:
    row = await node.consumer("t")
    assert row["needsAttention"] == bool(row["attention"])
    return row["status"], row["attention"], row["backlog"], row["deliverable"]


async def test_retries_that_are_not_due_are_no_fault_of_the_workers(node: Watched) -> None:
    node.put("t", 3)
    first, *others = take(node, 3)
    fail(node, [first], 100_000)
    fail(node, others, HOUR_MS)
    pass_time(node, 90)
    assert await verdict(node) == ("keeping_up", [], 3, 0)
    pass_time(node, 90)
    assert await verdict(node) == ("stalled", ["behind"], 3, 1)


@pytest.mark.parametrize("has_recovered", [False, True])
async def test_one_success_does_not_hide_the_failures_of_the_same_second(node: Watched, *, has_recovered: bool) -> None:
    node.put("t", 21)
    pass_time(node, 3)
    node.work("t", 1)
    if has_recovered:
        for _ in range(2):
            fail(node, take(node, 20), 0)
        node.work("t", 20)
    else:
        fail(node, take(node, 20), HOUR_MS)
    pass_time(node, 90)
    assert await verdict(node) == (("keeping_up", [], 0, 0) if has_recovered else ("failing", ["failing"], 20, 0))


async def test_a_backlog_behind_a_failing_key_needs_attention_only_while_it_grows(node: Watched) -> None:
    node.put("t", 5)
    node.command(SetConsumer(0, "t", "c", ConsumerSettings(ordering=Ordering.PARTITION)))
    fail(node, take(node, 1), HOUR_MS)
    pass_time(node, 90)
    assert await verdict(node) == ("keeping_up", [], 5, 0)
    node.put("t", 5)
    assert take(node, 1) == []
    pass_time(node, 2)
    assert await verdict(node) == ("keeping_up", ["held_back"], 10, 0)


@pytest.mark.parametrize("is_purged", [False, True])
async def test_new_dead_letters_need_attention_until_they_are_old_or_gone(node: Watched, *, is_purged: bool) -> None:
    node.put("t", 2)
    node.wait(3)
    node.work("t", 2, SettleKind.REJECT)
    pass_time(node, 60)
    row = await node.consumer("t")
    assert (row["attention"], row["newDeadLetters"]) == (["dead_letters"], 2)
    if is_purged:
        node.command(Purge(0, "t.dead"))
    pass_time(node, 2 if is_purged else 850)
    assert (await node.consumer("t"))["attention"] == []


@pytest.mark.parametrize(("kind", "is_usual"), [(SettleKind.ACK, True), (SettleKind.RELEASE, False)])
async def test_a_long_job_needs_attention_unless_one_like_it_has_succeeded(node, kind, is_usual):
    node.put("t", 1)
    offsets = take(node, 1)
    pass_time(node, 290)
    assert (await node.consumer("t"))["attention"] == []
    pass_time(node, 20)
    row = await node.consumer("t")
    assert (row["attention"], row["oldestJob"]["runningMs"] // 10_000) == (["long_job"], 31)
    assert list(node.sampler.long_jobs) == [("t", "c")]
    settle(node, kind, *offsets)
    pass_time(node, 2)
    node.put("t", 1)
    take(node, 2)
    pass_time(node, 310)
    assert (await node.consumer("t"))["attention"] == ([] if is_usual else ["long_job"])
