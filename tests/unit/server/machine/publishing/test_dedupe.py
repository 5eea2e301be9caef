"""Appends that happen once: keys, producers, the window, and a table that is full."""

import pytest

from falconq_cluster.server.machine.commands.append import Append, Appended, DedupeId, Duplicate
from falconq_cluster.server.machine.commands.cluster import Tick
from falconq_cluster.server.machine.commands.codec import Result
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, DeleteTopic, EraseDeleted
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations.generations import DROPPED_PER_COMMAND_MAX
from falconq_cluster.server.machine.stored_settings import TopicConfig
from tests.unit.server.machine.deduplication import (
    LIMITS,
    WINDOW_MS,
    code_of,
    generated,
    keyed,
    numbered,
    rows_of,
    set_window,
)
from tests.unit.server.machine.helpers import Node, append


def appended(result: Result) -> Appended:
    assert isinstance(result, Appended), result
    return result


def stored(node: Node, topic: str = "t") -> list[str]:
    return [m.message.decode() for m in node.views.peek(topic, partition=0, offset=0, count=1000)]


def test_a_repeat_gets_the_first_result_and_appends_nothing():
    node = Node()
    node.publish("before")
    first = appended(node.result(keyed("a")))
    index = node.machine.applied_index
    node.now_ms += 10
    for _ in range(3):
        applied = node.command(keyed("a"))
        assert applied.results == [Duplicate("t", first, index)]
        assert [key for key, _ in applied.changes] == [b"\x01"]
        assert applied.events == []
        node.reload()
    assert stored(node) == ["before", "a"]


def test_a_repeat_in_the_same_command_is_one():
    node = Node()
    first, second, third = node.command(keyed("a"), keyed("a"), keyed("a", "other")).results
    assert second == Duplicate("t", appended(first), 2)
    assert isinstance(third, Appended)
    assert stored(node) == ["a", "a"]


def test_a_repeat_that_comes_to_another_partition_is_still_one():
    # Round robin picks another partition for each try.
    node = Node()
    node.add_topic("t", TopicConfig(partitions=2))
    first = appended(node.result(keyed("a", partition=1)))
    assert node.result(keyed("a", partition=0)) == Duplicate("t", first, node.machine.applied_index - 1)


def test_a_new_topic_of_a_deleted_ones_name_knows_none_of_its_keys():
    node, restarting = Node(), Node(version=None)
    first = appended(node.result(generated("a")))
    node.command(DeleteTopic(0, "t", 0))
    assert appended(node.result(generated("a"))) == first
    assert len(node.machine.state.dedupe) == 1
    # The old row goes with the rest of the topic, also on a node that has read it from its store.
    assert len(rows_of(node)) == 2
    node.command(EraseDeleted())
    assert isinstance(node.result(generated("a")), Duplicate)
    for entry in node.entries:
        restarting.apply(entry)
        restarting.reload()
    assert restarting.machine.digest == node.machine.digest
    assert len(restarting.machine.state.dedupe) == len(rows_of(node)) == 1


def test_a_deleted_topics_keys_go_a_bounded_number_with_each_trim():
    node = Node(MachineLimits(trim_keys_max=50))
    for number in range(4):
        node.command(*(keyed("m", f"{number}.{n}") for n in range(60)))
    node.command(DeleteTopic(0, "t", ANY_VERSION))
    while node.machine.state.deletions:
        assert len(node.command(EraseDeleted()).changes) <= 50 + DROPPED_PER_COMMAND_MAX + 1
        node.reload()
    assert len(node.machine.state.dedupe) == 0
    assert {key[:1] for key, _ in node.everything()} == {keys.META, keys.CLUSTER}


@pytest.mark.parametrize("other", [keyed("b"), keyed("a", level=1)])
def test_the_same_key_with_something_else_is_refused_and_the_first_stays_known(other: Append):
    node = Node()
    first = appended(node.result(keyed("a")))
    assert code_of(node.result(other)) == "key_reused"
    assert node.result(keyed("a")) == Duplicate("t", first, 2)
    assert stored(node) == ["a"]


def test_keys_of_topics_and_ids_of_producers_are_apart():
    node = Node()
    for operation in (keyed("a", "x"), keyed("a", "x", topic="other"), numbered("a", 1, "x")):
        assert isinstance(node.result(operation), Appended)


def test_a_refused_append_leaves_its_key_free():
    node = Node()
    assert code_of(node.result(keyed("a", partition=7))) == "unknown_partition"
    assert isinstance(node.result(keyed("a")), Appended)


def test_a_repeat_that_comes_too_late_is_refused_as_expired():
    node = Node()
    node.result(keyed("a"))
    assert code_of(node.result(keyed("a", not_after_ms=node.now_ms - 1))) == "expired"


def test_a_producer_counts_from_one_and_each_sequence_is_appended_once():
    node = Node()
    results = [appended(node.result(numbered(f"{n}", n))) for n in (1, 2, 3)]
    node.reload()
    assert node.result(numbered("3", 3)) == Duplicate("t", results[2], 4)
    assert node.result(numbered("1", 1)) == Duplicate("t", None, 0)
    assert isinstance(node.result(numbered("4", 4)), Appended)
    assert stored(node) == ["1", "2", "3", "4"]


def test_a_gap_is_refused_with_the_sequence_that_is_next():
    node = Node()
    result = node.result(numbered("b", 2))
    assert code_of(result) == "sequence_gap"
    assert "its next sequence is 1, not 2" in str(result)
    node.result(numbered("a", 1))
    result = node.result(numbered("c", 3))
    assert code_of(result) == "sequence_gap"
    assert "its next sequence is 2, not 3" in str(result)
    assert stored(node) == ["a"]


def test_the_last_sequence_with_another_message_is_refused():
    node = Node()
    node.result(numbered("a", 1))
    assert code_of(node.result(numbered("b", 1))) == "key_reused"


def test_a_key_is_known_until_its_window_is_over():
    node = Node(LIMITS)
    node.result(generated("a"))
    node.now_ms += WINDOW_MS - 1
    assert isinstance(node.result(generated("a")), Duplicate)
    node.now_ms += 1
    assert isinstance(node.result(generated("a")), Appended)
    assert isinstance(node.result(generated("a")), Duplicate)


def test_the_window_of_a_producer_begins_with_its_last_append():
    node = Node(LIMITS)
    for sequence in (1, 2, 3):
        assert isinstance(node.result(numbered("a", sequence)), Appended)
        node.now_ms += WINDOW_MS - 1
    assert isinstance(node.result(numbered("a", 3)), Duplicate)
    node.now_ms += 1
    # What nobody remembers is refused, never appended twice and never called a repeat.
    assert code_of(node.result(numbered("a", 3))) == "sequence_gap"
    assert code_of(node.result(numbered("a", 4))) == "sequence_gap"
    assert isinstance(node.result(numbered("a", 1)), Appended)


def test_each_topic_has_its_own_window():
    node = Node()
    for topic, window_ms in (("short", 1000), ("long", 604_800_000)):
        set_window(node, window_ms, topic)
        node.result(keyed("m", topic=topic))
    node.result(keyed("m", topic="default"))
    # They are forgotten when a key of the same generation, appended a window later, would be over as well.
    for ms, known in ((999, 3), (1, 2), (WINDOW_MS - 1001, 2), (1, 1), (604_800_000 - WINDOW_MS - 1, 1), (1, 0)):
        node.now_ms += 2 * ms
        node.command(Tick())
        node.reload()
        assert len(node.machine.state.dedupe) == known


def test_a_shorter_window_forgets_nothing_that_was_promised():
    node = Node()
    set_window(node, 10_000)
    node.result(keyed("m", "before"))
    node.now_ms += 1000
    set_window(node, 1000)
    node.result(keyed("m", "after"))
    for ms, before, after in ((999, Duplicate, Duplicate), (1, Duplicate, Appended), (7999, Duplicate, Appended)):
        node.now_ms += ms
        node.reload()
        assert isinstance(node.result(keyed("m", "before")), before)
        assert isinstance(node.result(keyed("m", "after")), after)
    node.now_ms += 1
    assert isinstance(node.result(keyed("m", "before")), Appended)


def test_a_longer_window_holds_for_what_is_appended_from_then_on():
    node = Node()
    set_window(node, 1000)
    node.result(keyed("m", "before"))
    set_window(node, 5000)
    node.result(keyed("m", "after"))
    node.now_ms += 1000
    assert isinstance(node.result(keyed("m", "before")), Appended)
    node.now_ms += 3999
    assert isinstance(node.result(keyed("m", "after")), Duplicate)
    node.now_ms += 1
    assert isinstance(node.result(keyed("m", "after")), Appended)


def test_a_producer_that_goes_on_is_known_as_long_as_before_its_window_was_shortened():
    node = Node()
    set_window(node, 10_000)
    node.result(numbered("a", 1))
    set_window(node, 1000)
    node.now_ms += 100
    node.result(numbered("b", 2))
    node.now_ms += 9_899
    assert node.result(numbered("a", 1)) == Duplicate("t", None, 0)
    node.now_ms += 1
    assert isinstance(node.result(numbered("a", 1)), Appended)


@pytest.mark.parametrize("dedupe_id", [DedupeId(""), DedupeId("k" * 257), DedupeId("p", -1)])
def test_a_name_that_cant_be_kept_is_refused(dedupe_id: DedupeId):
    node = Node()
    assert code_of(node.result(append("a", dedupe_id=dedupe_id))) == "bad_request"
    assert stored(node) == []


def test_a_restarted_node_drops_the_same_rows_as_the_others():
    one, other = Node(LIMITS), Node(LIMITS)
    for tx in range(30):
        operation = numbered("m", tx // 3 + 1) if tx % 3 == 0 else keyed("m", f"{tx}", topic=f"t{tx % 2}")
        one.now_ms += 200
        applied = one.command(operation)
        other.reload()
        assert other.apply(one.entries[-1]) == applied
    assert one.everything() == other.everything()
