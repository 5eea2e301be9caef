"""Messages of a batch with a key, appended together, are remembered as if each had been appended alone."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from falconq_cluster.server.machine.commands.append import (
    Append,
    AppendDeduped,
    AppendEach,
    Appended,
    AppendedKeyed,
    AppendKeyed,
    DedupeId,
    Duplicate,
)
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.codec import Command, decode_command, encode_command
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations.dedupe import digest_of
from falconq_cluster.server.machine.stored_settings import DEDUPE_WINDOW_MS, Retention, TopicConfig
from tests.keyed_messages import appends_of, keyed, results_of
from tests.unit.server.machine.helpers import Node

Batch = tuple[str, list[int], int, str]
"""(key, places, level, what the messages say)."""


def together(key: str, places: list[int], level: int = 0, text: str = "") -> AppendKeyed:
    records = [pack_record(f'"{text}{place}"'.encode()) for place in places]
    append = Append(0, "t", 0, level, len(records), b"".join(records), may_create=True)
    return keyed(append, key, places, records)


batches = st.lists(
    st.tuples(
        st.sampled_from("ab"),
        st.sets(st.integers(0, 9), min_size=1).map(sorted),
        st.integers(0, 1),
        st.sampled_from(("", "", "other")),
    ),
    min_size=1,
    max_size=8,
)


@given(batches, st.sampled_from((1000, 17, 6)))
def test_the_results_and_what_is_remembered_are_those_of_single_appends(wanted: list[Batch], most: int) -> None:
    limits = MachineLimits(dedupe_max=most)
    batch, alone = Node(limits), Node(limits)
    for node in (batch, alone):
        # With a window of its own, the topic keeps no lasting copies, whose generations depend on the operations' size.
        node.add_topic("t", TopicConfig(dedupe_window_ms=2 * DEDUPE_WINDOW_MS))
    for each in wanted:
        operation = together(*each)
        result = batch.result(operation)
        assert isinstance(result, AppendedKeyed)
        results = results_of(result, operation.count)
        singles = alone.command(*appends_of(operation)).results
        for found, expected in zip(results, singles, strict=True):
            if isinstance(expected, Refused):  # Its text has counts, which are those of its moment.
                assert isinstance(found, Refused)
                assert found.code == expected.code
            else:
                assert found == expected
    remembered = [
        [(key, value) for key, value in node.everything() if key[:1] == keys.DEDUPE] for node in (batch, alone)
    ]
    assert remembered[0] == remembered[1]


def with_own_keys(operation: AppendKeyed) -> AppendEach:
    singles = appends_of(operation)
    return AppendEach(
        *(0, "t", 0, operation.level, operation.count, operation.records, True),
        keys=[each.dedupe_id.name for each in singles],
        digests=[digest_of((each.level, each.records)) for each in singles],
        sizes=operation.sizes,
        timing=(0, 0, 0, 0),
    )


@given(batches)
def test_messages_with_their_own_keys_are_stored_like_those_of_a_keyed_batch(wanted: list[Batch]) -> None:
    derived, own = Node(), Node()
    for each in wanted:
        assert own.result(with_own_keys(together(*each))) == derived.result(together(*each))
    assert own.everything() == derived.everything()


@pytest.mark.parametrize("wrong", [{"keys": ["a", "a"]}, {"keys": ["a"]}, {"keys": ["a", ""]}, {"digests": [b"", b""]}])
def test_own_keys_must_be_distinct_and_have_digests(wrong: dict[str, object]) -> None:
    node = Node()
    assert node.result(replace(with_own_keys(together("k", [0, 1])), **wrong)).code == "bad_request"
    assert not node.machine.state.topics


def test_a_repeat_in_the_same_entry_is_recognised() -> None:
    node = Node()
    first, again = node.command(together("k", [0, 1]), together("k", [0, 1, 2])).results
    assert isinstance(first, AppendedKeyed)
    assert isinstance(again, AppendedKeyed)
    assert all(isinstance(again.others[number], Duplicate) for number in (0, 1))
    assert again.appended is not None
    assert (again.appended.base_offset, again.appended.count) == (2, 1)


def test_what_is_no_list_of_messages_is_refused_as_a_whole() -> None:
    node = Node()
    good = together("k", [0, 1])
    for wrong in (
        {"places": [1, 0]},
        {"places": [0, 0]},
        {"places": [0]},
        {"places": [-1, 0]},
        {"sizes": [good.sizes[0], good.sizes[1] + 1]},
        {"sizes": [0, sum(good.sizes)]},
        {"key": "k" * 300},
    ):
        result = node.result(replace(good, **wrong))
        assert isinstance(result, Refused), wrong
        assert result.code == "bad_request"
    assert not node.machine.state.topics


@pytest.mark.parametrize(
    "config",
    [
        TopicConfig(retention=Retention(messages=5), overflow="reject"),
        TopicConfig(retention=Retention(messages=5), overflow="drop-lowest"),
    ],
)
def test_a_topic_takes_as_much_of_a_batch_as_one_by_one(config: TopicConfig) -> None:
    batch, alone = Node(), Node()
    for node in (batch, alone):
        node.add_topic("t", config)
    for places in ([0, 1], list(range(12))):
        operation = together("k", places, text="x" * places[-1])
        result = batch.result(operation)
        assert isinstance(result, AppendedKeyed)
        singles = alone.command(*appends_of(operation)).results
        found = results_of(result, operation.count)
        assert [type(each) for each in found] == [type(each) for each in singles]
        assert [each for each in found if isinstance(each, Appended)] == [
            each for each in singles if isinstance(each, Appended)
        ]
    assert any(isinstance(each, Appended) for each in found)
    assert any(isinstance(each, Refused) for each in found)


def test_expired_keys_of_other_topics_make_room() -> None:
    node = Node(MachineLimits(dedupe_max=14))
    for number in range(13):
        append = Append(0, f"old-{number}", 0, 0, 1, pack_record(b"1"), may_create=True)
        node.result(AppendDeduped.of(append, DedupeId("k")))
    node.now_ms += 3 * DEDUPE_WINDOW_MS
    result = node.result(together("k", list(range(6))))
    assert isinstance(result, AppendedKeyed)
    assert result.appended is not None
    assert result.appended.count > 1


def test_an_append_that_finds_no_room_makes_no_topic() -> None:
    node = Node(MachineLimits(dedupe_max=1))
    append = Append(0, "other", 0, 0, 1, pack_record(b"1"), may_create=True)
    node.result(AppendDeduped.of(append, DedupeId("k")))
    result = node.result(together("k", [0, 1]))
    assert isinstance(result, AppendedKeyed)
    assert result.appended is None
    assert list(node.machine.state.topics) == ["other"]


KEYED = Command(
    "n1",
    5,
    6,
    [AppendKeyed(1000, "t", 1, 2, 2, b"\x01\x02", may_create=True, routed_by=3, key="k", places=[0, 4], sizes=[1, 1])],
)
KEYED_COMMAND = "010200050000000000000006000000000000006e31919c34cd03e8a174010202c4020102c303a16b920004920101"


def test_an_append_with_the_key_of_a_batch_has_its_golden_bytes_and_is_read_back():
    assert encode_command(KEYED).hex() == KEYED_COMMAND
    assert decode_command(bytes.fromhex(KEYED_COMMAND)) == KEYED
