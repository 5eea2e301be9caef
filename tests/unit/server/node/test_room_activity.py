"""The activity shows waits for room, full topics and losses, and tells how near dead letters are to being dropped."""

import pytest

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.consumers import DeleteConsumer, Seek, Start, StartKind
from falconq_cluster.server.machine.commands.deliver import SettleKind
from falconq_cluster.server.machine.commands.topics import ConfigureTopic, Purge
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.room.quota_refusals import exceeded
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, REJECT, Quotas, Retention, TopicSettings
from falconq_cluster.server.node.monitoring.dead_letter_risk import risk_of
from tests.unit.server.gateway.rig import running_gateway
from tests.unit.server.machine.dead_topics import lease, settle
from tests.unit.server.machine.scans import trim_now
from tests.unit.server.node.test_activity import pass_time, take, verdict
from tests.unit.server.node.watched_machine import Watched

FULL = FalconQError("topic_full", "topic 'next' holds 5 messages; raise the limit")
OF_TOKEN = FalconQError(
    "quota_exceeded", exceeded("token 'billing'", "storedBytes", 9, "remove some"), details={"storedBytes": 9}
)


@pytest.fixture
async def node():
    async with running_gateway(admin_tokens=["of-admins"]) as rig:
        watched = Watched(rig)
        watched.wait()
        yield watched


def configure(node, topic, retention=None, overflow=None, **later):
    given = TopicSettings(retention=retention, overflow=overflow)
    node.command(ConfigureTopic(0, topic, 0, is_change=False, given=given, later=LaterTopicSettings(**later)))


def trim(node, topic="t"):
    for _ in range(3):
        node.command(trim_now(node.machine, [topic], node.now_ms))


def refuse(node, seconds, error=FULL, source=("t", "c")):
    for _ in range(seconds):
        node.workers.room_waits.note("next", error, source)
        pass_time(node, 1)


async def topic_row(node, topic="t", token="of-admins"):
    [row] = (await node.get(f"topics?topic={topic}", token))["topics"]
    return row


async def test_a_wait_for_room_is_no_stall_and_no_long_job_and_needs_attention_once_it_lasts(node):
    node.put("t", 100)
    take(node, 1)
    refuse(node, 30)
    assert await verdict(node) == ("waiting_for_room", [], 99, 99)
    first = (await node.consumer("t"))["waitingForRoom"]
    assert (first["topic"], first["limit"], first["detail"]) == ("next", "retention", FULL.message)
    refuse(node, 400)
    assert await verdict(node) == ("waiting_for_room", ["waiting_for_room"], 99, 99)
    assert ((await node.consumer("t"))["waitingForRoom"], node.sampler.long_jobs) == (first, {})
    pass_time(node, 15)
    assert await verdict(node) == ("catching_up", [], 99, 99)
    assert (await node.consumer("t"))["waitingForRoom"] is None
    pass_time(node, 300)
    assert await verdict(node) == ("stalled", ["behind", "long_job"], 99, 99)


async def test_a_job_that_has_waited_for_room_does_not_make_long_jobs_usual(node):
    node.put("t", 2)
    offsets = take(node, 1)
    refuse(node, 400)
    settle(node, SettleKind.ACK, *offsets)
    pass_time(node, 15)
    take(node, 1)
    pass_time(node, 310)
    assert (await node.consumer("t"))["attention"] == ["long_job"]


async def test_a_wait_without_a_consumer_shows_on_its_topic(node):
    node.put("next", 1)
    node.put("busy", 100)
    node.subscribe("busy")
    refuse(node, 5, source=None)
    row = await topic_row(node, "next")
    assert (row["waitingForRoom"]["limit"], row["attention"]) == ("retention", [])
    refuse(node, 60, source=None)
    rows = (await node.get("topics"))["topics"]
    assert [(row["topic"], row["attention"]) for row in rows] == [("next", ["waiting_for_room"]), ("busy", [])]
    assert (await node.get("activity"))["totals"]["topicsNeedingAttention"] == 1


@pytest.mark.parametrize(
    ("error", "roles", "topic", "has_detail"),
    [
        (FULL, ["consume:t"], None, False),
        (FULL, ["consume:t", "publish:next"], "next", True),
        (OF_TOKEN, ["consume", "manage"], "next", False),
        (OF_TOKEN, ["admin"], "next", True),
    ],
)
async def test_a_wait_tells_a_token_nothing_of_other_topics_or_tokens(node, error, roles, topic, has_detail):
    node.rig.tokens.give("app-1", *roles)
    node.put("t", 1)
    take(node, 1)
    refuse(node, 1, error)
    [row] = (await node.get("consumers", "app-1"))["consumers"]
    wait = row["waitingForRoom"]
    assert (wait["topic"], wait["detail"]) == (topic, error.message if has_detail else None)
    assert wait["limit"] == ("retention" if error is FULL else "token.storedBytes")


async def test_topics_show_their_kind_and_fill_level_and_need_attention_before_they_are_full(node):
    for name, count in (("half", 5), ("nearly", 8), ("full", 10)):
        configure(node, name, Retention(messages=10, acked=True), REJECT, is_work_queue=True)
        node.put(name, count)
        node.subscribe(name)
    configure(node, "dropping", Retention(messages=10), DROP_OLDEST)
    node.put("dropping", 10)
    node.put("large", 2)
    configure(node, "large", quotas=Quotas(stored_bytes=node.machine.state.topics["large"].stored_bytes * 4 // 3))
    node.wait()
    rows = (await node.get("topics?sort=fill"))["topics"]
    assert [(row["topic"], row["isWorkQueue"], row["fill"], row["attention"]) for row in rows] == [
        ("full", True, 1, ["full"]),
        ("nearly", True, 0.8, ["nearly_full"]),
        ("large", False, pytest.approx(0.75, abs=0.03), ["full"]),
        ("half", True, 0.5, []),
        ("dropping", False, None, []),
    ]
    worst = (await node.get("topics?status=needs_attention"))["topics"]
    assert [row["topic"] for row in worst] == ["full", "large", "nearly"]


async def test_losses_count_for_each_consumer_for_15_minutes_also_without_workers(node):
    node.rig.tokens.give("app-1", "publish")
    node.put("t", 10)
    node.subscribe("t", "absent")
    node.work("t", 2)
    take(node, 1)
    configure(node, "t", Retention(messages=6), DROP_OLDEST)
    trim(node)
    node.wait()
    row = await topic_row(node)
    assert (row["newLostMessages"], row["attention"]) == (4 + 2, ["lost_messages"])
    hidden = await topic_row(node, token="app-1")
    assert (hidden["newLostMessages"], hidden["attention"]) == (0, [])
    # Moving the cursors or removing a consumer neither repeats a loss nor hides the next one.
    node.work("t", 1)
    node.command(DeleteConsumer(0, "t", "absent"))
    node.wait()
    node.command(Seek(0, "t", "c", Start(StartKind.EARLIEST), ()))
    node.put("t", 1)
    trim(node)
    node.wait(890)
    assert node.sampler.lost == {("t",): 7}
    node.wait(20)
    assert (node.sampler.lost, (await topic_row(node))["attention"]) == ({}, [])


@pytest.mark.parametrize(("is_serving", "term"), [(False, 1), (True, 2)])
async def test_a_replay_is_no_loss_even_if_the_node_serves_before_its_leader_has_committed(node, is_serving, term):
    restarted = Watched(node.rig, version=None)
    restarted.raft.is_serving, restarted.raft.term = is_serving, term
    restarted.form()
    restarted.put("t", 5)
    restarted.subscribe("t")
    restarted.wait(2)
    configure(restarted, "t", Retention(messages=2), DROP_OLDEST)
    trim(restarted)
    restarted.raft.is_serving, restarted.raft.term = True, 1
    restarted.wait(2)
    assert restarted.sampler.lost == {}
    restarted.put("t", 1)
    trim(restarted)
    restarted.wait()
    assert restarted.sampler.lost == {("t",): 1}


async def test_settled_purged_and_unwanted_messages_are_no_loss(node):
    configure(node, "t", Retention(acked=True), REJECT, is_work_queue=True)
    node.put("t", 10)
    node.work("t", 5)
    trim(node)
    node.wait()
    take(node, 2)
    node.command(Purge(0, "t"))
    node.wait()
    trim(node)
    configure(node, "log", Retention(messages=1), DROP_OLDEST)
    node.put("log", 5)
    trim(node, "log")
    node.subscribe("log")
    node.wait(15)
    assert node.sampler.lost == {}
    configure(node, "t", Retention(ms=1000, acked=True), DROP_OLDEST)
    node.put("t", 3)
    node.wait(2)
    trim(node)
    node.wait()
    assert node.sampler.lost == {("t",): 3}


async def test_only_dead_letters_that_are_not_settled_are_at_risk(node):
    def risk(*, reads_consumers=True):
        state = node.machine.state
        return risk_of(state, node.store, state.topics["t.dead"], node.now_ms, reads_consumers=reads_consumers)

    for _ in range(4):
        node.put("t", 1)
        node.work("t", 1, SettleKind.REJECT)
        node.wait(10)
    configure(node, "t.dead", Retention(ms=100_000, messages=8), DROP_OLDEST)
    assert risk() == (60_000, 0.5)
    node.work("t.dead", 1)
    assert (risk(), risk(reads_consumers=False)) == ((70_000, 0.375), (60_000, 0.5))
    (_, held), *later = lease(node, topic="t.dead")
    settle(node, SettleKind.ACK, *(offset for _, offset in later), topic="t.dead")
    assert risk() == (70_000, 0.375)
    settle(node, SettleKind.ACK, held, topic="t.dead")
    assert risk() == (None, 0)
    configure(node, "t.dead", Retention(messages=8), REJECT)
    assert risk(reads_consumers=False) == (None, None)
