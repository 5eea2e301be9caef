"""A message stays until every consumer has finished it, and finished messages give way when room is needed."""

import pytest

from falconq_cluster.common.units import DAY_MS
from falconq_cluster.server.broker.room.fill import fill_of
from falconq_cluster.server.machine.commands.append import Appended
from falconq_cluster.server.machine.commands.cluster import RaiseVersion
from falconq_cluster.server.machine.commands.consumers import (
    EXPIRE_AFTER_MS,
    ConsumerSettings,
    Expire,
    Seek,
    SetConsumer,
    Start,
)
from falconq_cluster.server.machine.commands.deliver import SettleKind
from falconq_cluster.server.machine.commands.topics import (
    ApplyRetention,
    ConfigureTopic,
    NeedRoom,
    RemoveSettled,
    TopicSet,
)
from falconq_cluster.server.machine.events import TopicRefusedWrite
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import (
    DROP_OLDEST,
    NEW_TOPIC,
    REJECT,
    Quotas,
    Retention,
    TopicSettings,
)
from falconq_cluster.server.machine.views.retention_scan import RetentionScanner, retention_command
from tests.unit.server.machine.helpers import Node, append, node_of_version, problems_of, pull
from tests.unit.server.machine.leasing import lease_pull, places, settle
from tests.unit.server.machine.retention import kept, refused
from tests.unit.server.machine.scans import trim_now

YEAR_MS = 365 * DAY_MS
MIB = 1 << 20


@pytest.fixture
def node() -> Node:
    return node_of_version()


def configure(node, name="t", *, later=None, **given) -> TopicSet:
    result = node.result(ConfigureTopic(0, name, 0, False, TopicSettings(**given), later=later or LaterTopicSettings()))
    assert isinstance(result, TopicSet), result
    return result


def add_consumer(node, name="c", **given) -> None:
    node.result(SetConsumer(0, "t", name, ConsumerSettings(**given)))


def upkeep(node, name="t", *, is_room_short=False) -> None:
    """Applies the leader's commands for the topic until they remove nothing more."""
    topic, before = node.machine.state.topics[name], None
    while before != (before := (topic.retained_count, topic.config)):
        times = {"log_time_ms": node.now_ms, "elapsed_ms": node.elapsed_ms}
        scan = RetentionScanner(node.machine, topic, **times, is_room_short=is_room_short)
        scan.look(1 << 60)
        first = [NeedRoom([name])] if scan.frees_early else []
        node.command(*first, retention_command([name] if scan.is_over else [], [scan.found], scan.gaps))
        node.command(*first, RemoveSettled(scan.settled.found, True))
    assert problems_of(node) == []


def publish_each(node, *messages) -> None:
    for message in messages:
        node.publish(message)


def test_a_topic_without_consumers_keeps_its_messages_for_a_year(node):
    node.publish("job")
    node.now_ms += YEAR_MS
    upkeep(node, is_room_short=True)
    node.command(ApplyRetention(["t"]))
    assert node.consume() == ["job"]


def test_the_age_limit_removes_only_what_every_consumer_has_finished(node):
    publish_each(node, "a", "b", "c")
    node.consume(3, consumer="fast")
    node.consume(1, consumer="slow")
    node.now_ms += 13 * DAY_MS
    upkeep(node)
    assert kept(node) == ["a", "b", "c"]
    node.now_ms += YEAR_MS
    node.publish("young")
    upkeep(node)
    assert kept(node) == ["b", "c", "young"]
    assert node.consume(consumer="slow") == ["b", "c", "young"]
    node.consume(consumer="fast")
    upkeep(node)
    assert kept(node) == ["young"]


def test_a_consumer_that_is_created_after_the_scan_keeps_its_messages(node):
    node.publish("a")
    node.consume()
    node.now_ms += YEAR_MS
    command = trim_now(node.machine, ["t"], node.now_ms)
    add_consumer(node, "late")
    node.command(NeedRoom(["t"]), command)
    assert node.consume(consumer="late") == ["a"]


def test_a_longer_retention_takes_effect_although_the_scan_was_earlier(node):
    node.publish("a")
    node.consume()
    node.now_ms += 15 * DAY_MS
    command = trim_now(node.machine, ["t"], node.now_ms)
    configure(node, retention=Retention(ms=30 * DAY_MS))
    node.command(command)
    assert kept(node) == ["a"]


@pytest.mark.parametrize("retention", [Retention(bytes=MIB), Retention(messages=104)])
def test_a_topic_that_is_full_of_unfinished_messages_refuses_and_delivers_all_that_it_accepted(node, retention):
    configure(node, retention=retention)
    add_consumer(node)
    results = [node.result(append("x" * 10_000)) for _ in range(300)]
    upkeep(node, is_room_short=True)
    assert {refused(result) for result in results[104:]} == {"topic_full"}
    assert len(node.consume(300, bytes_max=8 * MIB)) == 104


@pytest.mark.parametrize("retention", [Retention(bytes=MIB), Retention(messages=104)])
def test_finished_messages_cause_no_refusal_and_the_newest_of_them_stay(node, retention):
    configure(node, retention=retention)
    for number in range(300):
        node.publish(f"{number:<10000}")
        node.consume()
        if number % 50 == 49:
            upkeep(node)
    assert [int(message) for message in kept(node)] == list(range(222, 300))


def test_consumers_that_are_equally_far_behind_cause_no_refusal(node):
    configure(node, retention=Retention(messages=100))
    publish_each(node, *["m"] * 55)
    for _ in range(200):
        assert [len(node.consume(1, consumer=name)) for name in "abc"] == [1, 1, 1]
        node.publish("m")
        upkeep(node)


@pytest.mark.parametrize(
    "given",
    [
        {"retention": Retention(messages=105)},
        {"retention": Retention(bytes=MIB)},
        {"later": LaterTopicSettings(quotas=Quotas(stored_bytes=MIB))},
    ],
)
def test_the_fill_of_a_log_counts_only_its_unfinished_messages(node, given):
    configure(node, **given)
    publish_each(node, *["x" * 10_000] * 70)
    node.consume(49)
    assert fill_of(node.machine.state, node.machine.state.topics["t"]) == pytest.approx(0.2, abs=0.01)


def test_finished_messages_behind_an_unfinished_one_give_way_too(node):
    configure(node, retention=Retention(messages=10))
    node.publish("straggler")
    assert places(node.result(lease_pull(1))) == [(0, 0)]
    for number in range(50):
        node.publish(str(number))
        assert settle(node, SettleKind.ACK, *places(node.result(lease_pull(1)))) == 1
        upkeep(node)
    assert kept(node) == ["straggler", *map(str, range(44, 50))]


def test_a_large_write_fits_once_its_refusal_has_had_the_finished_messages_removed(node):
    configure(node, retention=Retention(bytes=MIB))
    node.publish("x" * 900_000)
    node.consume()
    node.publish(*["small"] * 1000)
    applied = node.command(append("y" * 500_000))
    assert refused(applied.results[0]) == "topic_full"
    assert TopicRefusedWrite("t") in applied.events
    upkeep(node, is_room_short=True)
    assert isinstance(node.result(append("y" * 500_000)), Appended)
    assert len(kept(node)) == 1001


def test_finished_messages_leave_room_under_a_quota(node):
    configure(node, later=LaterTopicSettings(quotas=Quotas(stored_bytes=100_000)))
    for _ in range(50):
        node.publish("x" * 10_000)
        node.consume()
        upkeep(node)
    assert len(kept(node)) == 7


@pytest.mark.parametrize(
    ("given", "left"),
    [
        ({}, ["b", "d"]),
        ({"retention": Retention(ms=DAY_MS), "overflow": DROP_OLDEST}, ["b", "d"]),
        ({"retention": Retention()}, ["a", "b", "c", "d"]),
    ],
)
def test_a_low_disk_takes_finished_messages_of_any_age_unless_they_are_kept_forever(node, given, left):
    configure(node, **given)
    publish_each(node, "a", "b", "c", "d")
    node.result(lease_pull(3))
    settle(node, SettleKind.ACK, (0, 0), (0, 2))
    upkeep(node)
    assert len(kept(node)) == 4
    upkeep(node, is_room_short=True)
    assert kept(node) == left


def test_a_named_policy_still_drops_unfinished_messages(node):
    configure(node, overflow=DROP_OLDEST)
    node.publish("a")
    node.reload()
    node.now_ms += 14 * DAY_MS
    upkeep(node)
    assert kept(node) == []


def test_dead_letters_stay_and_count_toward_the_limit_of_their_topic(node):
    configure(node, retention=Retention(messages=2))
    node.publish("a", "b")
    assert settle(node, SettleKind.REJECT, *places(node.result(lease_pull()))) == 2
    node.now_ms += YEAR_MS
    upkeep(node)
    upkeep(node, "t.dead", is_room_short=True)
    assert node.machine.state.topics["t.dead"].retained_count == 2
    assert "dead jobs" in node.result(append("c")).detail


@pytest.mark.parametrize("retention", [Retention(ms=60_000), Retention(ms=60_000, acked=True)])
def test_an_age_limit_on_a_work_queue_drops_no_job(node, retention):
    configure(node, retention=Retention(acked=True))
    add_consumer(node)
    node.publish("job")
    configure(node, retention=retention)
    node.now_ms += YEAR_MS
    upkeep(node)
    assert node.consume() == ["job"]


def test_work_queue_is_short_for_acked_with_reject(node):
    assert configure(node, retention=Retention(acked=True)).later.is_work_queue
    dropping = configure(node, overflow=DROP_OLDEST, later=LaterTopicSettings(is_work_queue=False))
    assert (dropping.config.retention, dropping.later.is_work_queue) == (Retention(acked=True), False)
    assert configure(node, overflow=REJECT).later.is_work_queue
    log = configure(node, later=LaterTopicSettings(is_work_queue=False))
    assert (log.config, log.later.is_work_queue) == (NEW_TOPIC, False)


def test_a_pull_creates_only_the_first_consumer_of_a_work_queue(node):
    configure(node, retention=Retention(acked=True))
    node.publish("job")
    assert node.consume(consumer="sender") == ["job"]
    refusal = node.result(pull(consumer="sendr"))
    assert refusal.code == "consumer_not_found"
    assert "'sender'" in refusal.detail
    add_consumer(node, "audit")
    assert node.consume(consumer="audit") == ["job"]


def consumers_after_a_year(node) -> list[str]:
    node.reload()
    node.now_ms += YEAR_MS
    consumers = node.machine.state.topics["t"].consumers
    node.command(Expire([("t", name) for name in consumers], []))
    return consumers.sorted_names


@pytest.mark.parametrize("version", [13, 14])
def test_only_a_consumer_that_was_given_an_expiry_expires(version):
    node = node_of_version(version)
    configure(node)
    for name in ("pulled", "configured", "week"):
        node.consume(consumer=name)
    add_consumer(node, "hour", expire_after_ms=3_600_000)
    node.command(RaiseVersion(14))
    add_consumer(node, "configured", lease_ms=5000)
    add_consumer(node, "week", expire_after_ms=EXPIRE_AFTER_MS)
    node.result(Seek(0, "t", "week", Start()))
    assert consumers_after_a_year(node) == ["configured", "pulled"]


def test_an_expiry_counts_from_when_it_was_given(node):
    configure(node)
    node.consume()
    node.now_ms += YEAR_MS
    add_consumer(node, expire_after_ms=3_600_000)
    node.command(Expire([("t", "c")], []))
    assert "c" in node.machine.state.topics["t"].consumers


def test_the_upgrade_converts_the_old_default_before_it_can_drop_a_message():
    node = node_of_version(13)
    node.publish("dies", "waits")
    settle(node, SettleKind.REJECT, *places(node.result(lease_pull(1))))
    configure(node, "ring", retention=Retention(ms=14 * DAY_MS, messages=5))
    configure(node, "acked", retention=Retention(acked=True), overflow=REJECT)
    node.now_ms += YEAR_MS
    late = trim_now(node.machine, ["t", "t.dead"], node.now_ms)
    node.command(RaiseVersion(14))
    node.command(late)
    upkeep(node, "ring")
    upkeep(node, "acked")
    node.reload()
    topics = node.machine.state.topics
    assert [topics[name].config.overflow for name in ("t", "t.dead", "ring")] == [REJECT, REJECT, DROP_OLDEST]
    assert (topics["t.dead"].retained_count, node.consume()) == (1, ["waits"])
    assert topics["acked"].later.is_work_queue


@pytest.mark.parametrize(
    ("given", "overflow"), [({"retention": Retention(bytes=MIB)}, REJECT), ({"overflow": DROP_OLDEST}, DROP_OLDEST)]
)
def test_a_change_that_precedes_the_conversion_has_the_same_result_as_one_after_it(given, overflow):
    node = node_of_version(13)
    node.publish("a")
    node.command(RaiseVersion(14))
    configure(node, **given)
    node.reload()
    upkeep(node)
    assert node.machine.state.topics["t"].config.overflow == overflow
