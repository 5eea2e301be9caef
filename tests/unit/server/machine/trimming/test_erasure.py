"""Erasure keeps only the batches that attempts need, and no command makes more than its budget of seeks."""

import pytest

from falconq_cluster.server.machine.commands.append import AppendMany, Part
from falconq_cluster.server.machine.commands.consumers import Seek, Start, StartKind
from falconq_cluster.server.machine.commands.topics import DeleteTopic, EraseDeleted, Purge, SetTopic
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.stored_settings import Retention, TopicConfig, TopicSettings
from tests.unit.server.machine.helpers import Node, node_of_version, problems_of
from tests.unit.server.machine.scans import is_due, trim_now

SEEKS_MAX = MachineLimits().trim_seeks_max
RECORD = pack_record(b"0")


def stored(node):
    return [keys.read_batch_key(key).base for key in node.store.scan_keys(keys.BATCH, keys.prefix_end(keys.BATCH))]


def seeks_of(node, operation, monkeypatch):
    seeks, scan_keys = [], node.store.scan_keys
    with monkeypatch.context() as patch:
        patch.setattr(
            type(node.store), "scan_keys", lambda _, *span, **how: seeks.append(span) or scan_keys(*span, **how)
        )
        node.result(operation)
    return len(seeks)


def drain(node):
    while is_due(node.machine, "t", node.now_ms):
        node.result(trim_now(node.machine, ["t"], node.now_ms))
        assert problems_of(node) == []


@pytest.mark.parametrize("retention", [None, Retention(ms=1000)], ids=["purge", "retention"])
@pytest.mark.parametrize(("version", "kept"), [(7, list(range(3, 60))), (8, [3, 4, 40])])
def test_only_the_batches_that_attempts_name_stay_until_the_attempts_expire(retention, version, kept):
    node = node_of_version(version, MachineLimits(trim_keys_max=10))
    for number in range(60):
        node.publish(str(number))
    node.pull(3)
    node.pull(1, consumer="far")
    node.result(Seek(0, "t", "far", Start(StartKind.OFFSET, 40)))
    attempts = ({"count": 2, "attempt": "a"}, {"count": 1, "attempt": "b", "consumer": "far"})
    assert [node.consume(**attempt) for attempt in attempts] == [["3", "4"], ["40"]]
    node.now_ms += 1000
    node.result(SetTopic(0, "t", 0, True, TopicSettings(retention=retention)) if retention else Purge(0, "t"))
    for _ in range(2):
        drain(node)
        assert stored(node) == kept
        node.reload()  # A restart forgets how far the gaps are erased.
        assert [node.consume(**attempt) for attempt in attempts] == [["3", "4"], ["40"]]
    node.now_ms += node.limits.attempt_ms
    drain(node)
    assert stored(node) == []
    replica = Node(node.limits, version=None)
    for entry in node.entries:
        replica.apply(entry)
    assert replica.everything() == node.everything()


def fill(node):
    node.now_ms += 1
    node.result(AppendMany(0, "t", [Part(number, 0, 1, RECORD) for number in range(256)], may_create=False))


@pytest.mark.rule("P12")
@pytest.mark.parametrize("retention", [Retention(messages=1), Retention(ms=1000), Retention(acked=True)], ids=str)
def test_retention_of_many_partitions_seeks_within_its_budget_and_starves_none(retention, monkeypatch):
    node = node_of_version()
    node.add_topic("t", TopicConfig(partitions=256, retention=retention))
    for _ in range(20):  # Every partition always has something new to trim.
        fill(node)
        node.pull(1000)
        node.now_ms += 1000
        # Only the store has the batches of a large backlog.
        for partition in node.machine.state.topics["t"].partitions:
            partition.levels[0].tail, partition.levels[0].tail_from = [], partition.next_offset
        assert seeks_of(node, trim_now(node.machine, ["t"], node.now_ms), monkeypatch) <= SEEKS_MAX * 3 // 2
    assert all(partition.levels[0].erased_to for partition in node.machine.state.topics["t"].partitions)


@pytest.mark.rule("P12")
def test_erasing_many_small_topics_seeks_within_its_budget(monkeypatch):
    node = node_of_version()
    for number in range(100):
        node.publish("a", topic=f"t{number}")
        node.result(DeleteTopic(0, f"t{number}", 0))
    while node.machine.state.deletions:
        assert 0 < seeks_of(node, EraseDeleted(), monkeypatch) <= SEEKS_MAX + len(keys.OF_TOPICS)
    assert stored(node) == []
