"""The leader's look for messages to skip is bounded, however many partitions a topic has."""

from falconq_cluster.server.machine.commands.append import AppendMany, Part
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, Expire, SetConsumer
from falconq_cluster.server.machine.delivery.skipping import Fronts
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.state.levels import LevelState
from falconq_cluster.server.machine.stored_settings import TopicConfig
from tests.unit.server.machine.helpers import node_of_version


def test_successive_looks_read_a_few_partitions_each_and_find_an_expired_message_in_the_last(monkeypatch):
    node = node_of_version()
    node.add_topic("t", TopicConfig(256))
    node.result(SetConsumer(0, "t", "c", ConsumerSettings()))
    parts = [Part(number, 0, 1, pack_record(b"1"), ttl_ms=100 if number == 255 else 0) for number in range(256)]
    node.result(AppendMany(0, "t", parts, may_create=False))
    node.now_ms += 1000
    topic, reads, batches = node.machine.state.topics["t"], [], LevelState.batches
    monkeypatch.setattr(LevelState, "batches", lambda *given: reads.append(given) or batches(*given))

    def look():
        reads.clear()
        fronts = Fronts(node.machine.state, node.machine.reader, node.now_ms, node.elapsed_ms)
        is_needed = fronts.need_skipping(topic, topic.consumers["c"])
        assert len(reads) <= 32
        return is_needed

    assert [look() for _ in range(9)] == [False] * 7 + [True] * 2
    node.command(Expire([("t", "c")], []))
    assert not any(look() for _ in range(20))
