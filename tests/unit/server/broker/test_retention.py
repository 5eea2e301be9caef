"""The leader sees to it that topics keep no more than they may, and that what is trimmed leaves the store."""

import pytest

from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.broker.upkeep import retention as retention_sweep
from falconq_cluster.server.broker.upkeep.retention import REST_MS
from falconq_cluster.server.machine.commands.codec import decode_command, decode_entry
from falconq_cluster.server.machine.commands.deliver import AckRanges, LeasePull, LeaseRange
from falconq_cluster.server.machine.commands.topics import ApplyRetention, Purge, Purged, SetTopic
from falconq_cluster.server.machine.format.keys import BATCH, prefix_end
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, Retention, TopicSettings
from falconq_cluster.server.machine.views import retention_scan
from tests.unit.server.broker.loopback import Loopback, Member, append, pull, settled

INTERVAL_MS = BrokerLimits().trim_interval_ms
LOOK_MS = BrokerLimits().retention_interval_ms


def keep(cluster: Loopback, retention: Retention, topic: str = "t") -> None:
    given = TopicSettings(retention=retention, overflow=DROP_OLDEST)
    cluster["n1"].submit(SetTopic(0, topic, 0, is_change=False, given=given))
    cluster.settle()


def publish(cluster: Loopback, *texts: str, topic: str = "t") -> None:
    for text in texts:
        cluster["n1"].submit(append(text, topic=topic))
        cluster.settle()


def kept(node: Member, topic: str = "t") -> list[str]:
    return [m.message.decode() for m in node.engine.views().peek(topic, partition=0, offset=0, count=10_000)]


def stored(node: Member) -> int:
    return sum(1 for _ in node.store.scan_keys(BATCH, prefix_end(BATCH)))


def trims_in(cluster: Loopback) -> list[ApplyRetention]:
    commands = (decode_command(decode_entry(entry)[2]) for _, entry in cluster.committed if entry[0] == 0)
    return [each for command in commands for each in command.operations if isinstance(each, ApplyRetention)]


def test_a_topic_that_grew_too_large_is_trimmed_at_once_and_erased_a_little_later():
    cluster = settled("n1", "n2", leader="n2")
    keep(cluster, Retention(messages=2))
    publish(cluster, "a", "b", "c")
    assert [kept(node) for node in cluster.nodes.values()] == [["b", "c"]] * 2
    cluster.advance(3 * INTERVAL_MS)
    assert [stored(node) for node in cluster.nodes.values()] == [2, 2]
    before = len(trims_in(cluster))
    cluster.advance(5 * LOOK_MS)
    assert len(trims_in(cluster)) == before
    assert cluster["n2"].engine.metrics.trimmed_count == 1
    assert cluster["n1"].engine.metrics.trimmed_count == 0


def test_what_grows_old_is_trimmed_though_nobody_asks_for_anything():
    cluster = settled("n1", "n2", leader="n1")
    keep(cluster, Retention(ms=10_000))
    publish(cluster, "a")
    cluster.advance(9_000)
    publish(cluster, "b")
    cluster.advance(1_000 + 2 * LOOK_MS)
    assert [kept(node) for node in cluster.nodes.values()] == [["b"]] * 2
    cluster.advance(10_000)
    assert [stored(node) for node in cluster.nodes.values()] == [0, 0]


@pytest.mark.rule("P15")
def test_what_every_consumer_has_settled_is_trimmed():
    cluster = settled("n1", "n2", leader="n1")
    keep(cluster, Retention(acked=True))
    publish(cluster, "a", "b", "c")
    cluster["n2"].submit(pull(2))
    cluster.settle()
    cluster.advance(3 * LOOK_MS)
    assert [kept(node) for node in cluster.nodes.values()] == [["c"]] * 2
    assert [stored(node) for node in cluster.nodes.values()] == [1, 1]


def test_the_jobs_of_a_quiet_work_queue_share_their_removal():
    cluster = settled("n1", leader="n1")
    keep(cluster, Retention(acked=True))
    for _ in range(40):
        publish(cluster, "a")
        cluster["n1"].submit(pull(1))
        cluster.advance(REST_MS)
    cluster.advance(LOOK_MS)
    assert kept(cluster["n1"]) == []
    assert len(trims_in(cluster)) <= 10


def test_a_busy_work_queue_is_trimmed_only_a_few_times_a_second():
    cluster = settled("n1", leader="n1")
    keep(cluster, Retention(acked=True))
    for _ in range(3 * LOOK_MS // 10):
        publish(cluster, "a")
        cluster["n1"].submit(pull(1))
        cluster.advance(10)
    assert LOOK_MS // REST_MS <= len(trims_in(cluster)) <= 3 * LOOK_MS // REST_MS
    assert len(kept(cluster["n1"])) <= 2 * REST_MS // 10


def test_a_purged_topic_is_erased_and_other_topics_are_left_alone():
    cluster = settled("n1", "n2", leader="n1")
    publish(cluster, *"abc")
    publish(cluster, "other", topic="u")
    ask = cluster["n2"].submit(Purge(0, "t"))
    cluster.settle()
    assert ask.outcome.result == Purged(3)
    assert kept(cluster["n1"]) == []
    cluster.advance(3 * INTERVAL_MS)
    assert [stored(node) for node in cluster.nodes.values()] == [1, 1]
    assert kept(cluster["n2"], "u") == ["other"]


def test_the_next_leader_goes_on_where_the_last_one_ended():
    cluster = settled("n1", "n2", "n3", leader="n1")
    keep(cluster, Retention(ms=10_000))
    publish(cluster, *"abc")
    cluster.elect("n2")
    cluster.settle()
    cluster.advance(11_000)
    assert [kept(node) for node in cluster.nodes.values()] == [[], [], []]
    # What the leader before had proposed and lost is proposed again.
    publish(cluster, "d")
    cluster.clock.now_ms += 10_000
    cluster.advance(LOOK_MS)
    cluster.elect("n3", kept_count=0)
    cluster.settle()
    cluster.advance(3 * LOOK_MS)
    assert [stored(node) for node in cluster.nodes.values()] == [0, 0, 0]


def test_without_retention_no_leader_looks_at_anything():
    cluster = settled("n1", leader="n1")
    publish(cluster, *"abc")
    before = cluster.clock.live_count
    cluster.advance(5 * LOOK_MS)
    assert (len(trims_in(cluster)), cluster.clock.live_count <= before) == (0, True)


def test_more_topics_than_one_look_takes_are_all_looked_at():
    cluster = settled("n1", leader="n1")
    for number in range(450):
        keep(cluster, Retention(ms=10_000), topic=f"t{number}")
        cluster["n1"].submit(append("a", topic=f"t{number}"))
    cluster.settle()
    cluster.advance(10_000 + 6 * LOOK_MS)
    assert stored(cluster["n1"]) == 0


def test_a_purge_frees_every_batch_but_the_one_that_an_attempt_needs():
    cluster = settled("n1", "n2", leader="n1")
    publish(cluster, *"abcdef")
    cluster["n2"].submit(pull(1, attempt="first"))
    cluster.settle()
    cluster["n2"].submit(Purge(0, "t"))
    cluster.advance(2 * LOOK_MS)
    assert [stored(node) for node in cluster.nodes.values()] == [1, 1]
    before = len(trims_in(cluster))
    cluster.advance(3 * LOOK_MS)
    assert len(trims_in(cluster)) == before


def test_the_settled_messages_of_hundreds_of_topics_are_removed_within_two_seconds():
    cluster, names = settled("n1", leader="n1"), [f"t{number}" for number in range(400)]
    for name in names:
        keep(cluster, Retention(acked=True), name)
        cluster["n1"].submit(append("slow", topic=name))
        cluster["n1"].submit(append("done", topic=name))
        cluster["n1"].submit(LeasePull(0, name, "c", 2, 1000, 60_000, 0, bytes(16), 0))
    cluster.advance(5 * LOOK_MS)
    for name in names:
        cluster["n1"].submit(AckRanges(0, name, "c", [LeaseRange(0, 1, 1, bytes(16))]))
    cluster.advance(2000)
    assert [name for name in names if kept(cluster["n1"], name) != ["slow"]] == []


def test_topics_that_always_have_more_to_remove_take_turns_to_go_first(monkeypatch):
    for module in (retention_sweep, retention_scan):
        monkeypatch.setattr(module, "is_over", lambda *_: True)
    cluster = settled("n1", leader="n1")
    for topic in "abc":
        keep(cluster, Retention(ms=10_000), topic)
    cluster.advance(2 * LOOK_MS)
    firsts = [trim.topics[0] for trim in trims_in(cluster)][-6:]
    assert sorted(firsts) == list("aabbcc")
