"""Room for remembered keys: what is full, what each topic gets, and what is forgotten and erased together."""

import pytest

from falconq_cluster.server.machine.commands.append import Appended, Duplicate
from falconq_cluster.server.machine.commands.cluster import Tick
from falconq_cluster.server.machine.commands.topics import EraseDeleted
from falconq_cluster.server.machine.events import KeysExpired
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations.generations import DROPPED_PER_COMMAND_MAX
from falconq_cluster.server.machine.state.dedupe_table import GENERATIONS_MAX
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


def test_a_full_table_refuses_new_keys_and_forgets_none_early():
    node = Node(LIMITS)
    for key in "abc":
        assert isinstance(node.result(keyed("m", key)), Appended)
        node.now_ms += 10
    for _ in range(2):
        assert code_of(node.result(keyed("m", "d"))) == "dedupe_full"
        assert all(isinstance(node.result(keyed("m", key)), Duplicate) for key in "abc")
        assert isinstance(node.result(append("without a key")), Appended)
        node.now_ms += WINDOW_MS - 31
        node.reload()
    assert isinstance(node.result(keyed("m", "d", topic="other")), Appended)
    # Keys of one window are forgotten together, when the last that may be among them is over.
    node.now_ms += 62
    assert isinstance(node.result(keyed("m", "d")), Appended)


def test_a_topic_whose_keys_are_over_has_room_whatever_others_remember():
    limits = MachineLimits(dedupe_per_topic_max=1)
    node = Node(limits)
    node.command(*(keyed("m", f"{n}", topic=f"t{n}") for n in range(40)), keyed("m", "a"))
    node.now_ms += 2 * WINDOW_MS
    assert isinstance(node.result(keyed("m", "b")), Appended)


def test_no_topic_uses_up_the_room_of_another():
    node = Node(MachineLimits(dedupe_max=60))

    def fill(topic: str) -> int:
        count = 0
        while isinstance(node.result(generated("m", f"{count}", topic=topic)), Appended):
            count += 1
        return count

    # Each gets what is left for all others; one that comes late finds room, and more once the others' keys are over.
    assert [fill(topic) for topic in ("one", "two", "three")] == [30, 15, 8]
    node.now_ms += 2 * WINDOW_MS
    node.command(Tick())
    # Busy at the same time, they have equal parts.
    counts = dict.fromkeys(("one", "two"), 0)
    for number in range(60):
        for topic in counts:
            counts[topic] += isinstance(node.result(generated("m", f"{number}", topic=topic)), Appended)
    assert counts == {"one": 20, "two": 20}


def test_a_producer_that_is_known_goes_on_when_the_table_is_full():
    node = Node(LIMITS)
    node.result(numbered("a", 1))
    for key in "ab":
        node.result(keyed("m", key))
    assert code_of(node.result(keyed("m", "c"))) == "dedupe_full"
    assert isinstance(node.result(numbered("a", 2)), Appended)


def test_all_topics_together_have_a_limit_too():
    node = Node(LIMITS)
    for key in "abcde":
        assert isinstance(node.result(keyed("m", key, topic=f"t{key}")), Appended)
    assert code_of(node.result(keyed("m", "f", topic="tf"))) == "dedupe_full"
    node.now_ms += 2 * WINDOW_MS
    assert isinstance(node.result(keyed("m", "f", topic="tf")), Appended)


def test_rows_that_are_over_are_erased_together_a_bounded_number_with_each_command():
    node, restarting = Node(MachineLimits(trim_keys_max=12)), Node(MachineLimits(trim_keys_max=12), version=None)
    for topic in range(DROPPED_PER_COMMAND_MAX + 1):
        node.command(*(generated("m", f"{n}", topic=f"t{topic}") for n in range(30)))
    node.now_ms += 2 * WINDOW_MS
    applied = node.command(Tick())
    assert applied.events == [KeysExpired()] * DROPPED_PER_COMMAND_MAX
    assert len(applied.changes) == 2 * DROPPED_PER_COMMAND_MAX + 1
    assert len(node.machine.state.dedupe) == 30
    node.command(Tick())
    assert len(node.machine.state.dedupe) == 0
    while node.machine.state.deletions:
        before = len(rows_of(node))
        assert len(node.command(EraseDeleted()).changes) <= 12 + 2
        assert before - 12 <= len(rows_of(node))
        node.reload()
    assert rows_of(node) == []
    assert not [key for key, _ in node.everything() if key[:1] == keys.GENERATIONS]
    for entry in node.entries:
        restarting.apply(entry)
        restarting.reload()
    assert restarting.machine.digest == node.machine.digest


def test_an_append_reads_a_row_or_two_however_many_keys_are_known(monkeypatch: pytest.MonkeyPatch):
    node = Node()
    reads: list[bytes] = []
    get = node.store.get

    def counted(key: bytes) -> bytes | None:
        reads.append(key)
        return get(key)

    monkeypatch.setattr(node.store, "get", counted)
    for number in range(300):
        node.result(generated("m", f"{number}"))
        node.now_ms += WINDOW_MS // 50
        looked_up = [key for key in reads if key[:1] == keys.DEDUPE]
        assert len(looked_up) <= 2, number
        reads.clear()
    # As many windows of keys as are remembered at most, and nothing of them in memory.
    assert 50 <= len(node.machine.state.dedupe) <= 100 + 1
    assert len(node.machine.state.dedupe.generations(node.machine.state.topics["t"].number)) <= 2


def test_a_window_that_changes_all_the_time_makes_no_more_to_look_up():
    node = Node()
    for number in range(60):
        set_window(node, (1 + number * 7 % 60) * 10_000)
        node.now_ms += 100
        node.result(keyed("m", f"{number}"))
        for known in (0, number // 2, number):
            assert isinstance(node.result(keyed("m", f"{known}")), Duplicate) or node.now_ms > 10_000
        assert len(node.machine.state.dedupe.generations(node.machine.state.topics["t"].number)) <= GENERATIONS_MAX
    assert isinstance(node.result(keyed("m", "59")), Duplicate)


def test_what_is_over_first_goes_first_whenever_it_was_appended():
    node = Node(MachineLimits(dedupe_max=3))
    for topic, window_ms in (("long", 9000), ("middle", 2000), ("short", 1000)):
        set_window(node, window_ms, topic)
        node.result(keyed("m", topic=topic))
    assert code_of(node.result(keyed("m", topic="other"))) == "dedupe_full"
    node.now_ms += 2000
    assert isinstance(node.result(keyed("m", topic="other")), Appended)
    assert code_of(node.result(keyed("m", topic="another"))) == "dedupe_full"
    node.now_ms += 2000
    assert isinstance(node.result(keyed("m", topic="another")), Appended)
    assert isinstance(node.result(keyed("m", topic="long")), Duplicate)
