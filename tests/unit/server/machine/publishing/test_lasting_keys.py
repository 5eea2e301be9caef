"""A key that a program has chosen is remembered for a day, and never causes a refusal after five minutes."""

import pytest

from falconq_cluster.client.calls.building import new_key
from falconq_cluster.server.machine.commands.append import AppendEach, Appended, Duplicate
from falconq_cluster.server.machine.commands.cluster import RaiseVersion, Tick
from falconq_cluster.server.machine.commands.topics import (
    ANY_VERSION,
    ConfigureTopic,
    DeleteTopic,
    EraseDeleted,
    ForgetLastingKeys,
)
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations.dedupe import digest_of
from falconq_cluster.server.machine.operations.lasting_keys import LASTING_MS
from falconq_cluster.server.machine.operations.sqs.fifo_delays import FIFO_KEY_PREFIX
from falconq_cluster.server.machine.stored_settings import Quotas, TopicSettings
from tests.unit.server.machine.deduplication import WINDOW_MS, code_of, keyed, numbered, rows_of, set_window
from tests.unit.server.machine.helpers import Node, problems_of

HOUR_MS = 3_600_000


def configure(**later):
    return ConfigureTopic(0, "t", ANY_VERSION, False, TopicSettings(), later=LaterTopicSettings(**later))


def each(*keys):
    record = pack_record(b"1")
    digests, sizes = [digest_of((0, record))] * len(keys), [len(record)] * len(keys)
    fields = 0, "t", 0, 0, len(keys), record * len(keys), True
    return AppendEach(*fields, keys=list(keys), digests=digests, sizes=sizes, timing=(0, 0, 0, 0))


def erase(node):
    node.command(Tick())
    node.command(Tick())
    while node.machine.state.deletions:
        node.command(EraseDeleted())


def test_a_chosen_key_is_remembered_for_a_day_and_then_erased():
    node = Node()
    first, index = node.result(keyed("a")), node.machine.applied_index
    node.now_ms += LASTING_MS - 1
    erase(node)
    node.reload()
    assert node.result(keyed("a")) == Duplicate("t", first, index)
    assert code_of(node.result(keyed("other"))) == "key_reused"
    assert problems_of(node) == []
    node.now_ms += 1
    assert isinstance(node.result(keyed("a")), Appended)
    node.now_ms += 2 * LASTING_MS
    erase(node)
    assert rows_of(node) == []


@pytest.mark.parametrize("append", [keyed("a", new_key()), keyed("a", FIFO_KEY_PREFIX + "a"), numbered("a", 1)])
def test_generated_keys_and_ids_of_sqs_and_sequences_keep_five_minutes(append):
    node = Node()
    node.result(append)
    assert len(rows_of(node)) == 1
    node.now_ms += WINDOW_MS
    assert isinstance(node.result(append), Appended)


def test_messages_that_share_an_operation_each_keep_the_time_of_their_key():
    node, append = Node(), each(new_key(), "order-17", new_key())
    node.result(append)
    node.now_ms += HOUR_MS
    assert list(node.result(append).others) == [1]


@pytest.mark.parametrize("window_ms", [1000, WINDOW_MS, HOUR_MS])
def test_a_window_that_somebody_has_set_applies_to_chosen_keys(window_ms):
    node = Node()
    set_window(node, window_ms)
    node.result(configure(has_default_window_by_choice=window_ms == WINDOW_MS))
    node.result(keyed("a"))
    node.now_ms += window_ms
    assert isinstance(node.result(keyed("a")), Appended)


def test_keys_last_only_from_cluster_version_15_on():
    node = Node(version=14)
    node.command(keyed("a", "before"), RaiseVersion(15), keyed("a", "after"))
    node.now_ms += WINDOW_MS
    assert [type(each) for each in node.command(keyed("a", "before"), keyed("a", "after")).results] == [
        Appended,
        Duplicate,
    ]


@pytest.mark.parametrize(
    ("limits", "quotas"),
    [
        (MachineLimits(dedupe_per_topic_max=30), Quotas()),
        (MachineLimits(dedupe_max=60), Quotas()),
        (MachineLimits(), Quotas(remembered_keys=30)),
    ],
)
def test_the_oldest_keys_give_way_at_a_limit_and_the_newest_stay(limits, quotas):
    node = Node(limits)
    node.result(configure(quotas=quotas))
    for number in range(200):
        assert isinstance(node.result(keyed("a", f"k{number}")), Appended)
        node.now_ms += WINDOW_MS // 5
    erase(node)
    assert len(node.machine.state.lasting_keys) <= 30
    assert len(rows_of(node)) <= 30 + 10
    assert all(isinstance(node.result(keyed("a", f"k{number}")), Duplicate) for number in range(180, 200))
    assert isinstance(node.result(keyed("a", "k0")), Appended)
    assert problems_of(node) == []


def test_low_disks_take_only_keys_that_are_older_than_five_minutes():
    node = Node()
    node.result(keyed("a", "old"))
    node.now_ms += WINDOW_MS
    node.command(keyed("a", "young"), ForgetLastingKeys())
    assert isinstance(node.result(keyed("a", "young")), Duplicate)
    assert isinstance(node.result(keyed("a", "old")), Appended)


def test_a_new_topic_of_a_deleted_ones_name_knows_none_of_its_lasting_keys():
    node = Node()
    node.result(keyed("a"))
    node.command(DeleteTopic(0, "t", ANY_VERSION))
    erase(node)
    assert (rows_of(node), len(node.machine.state.lasting_keys)) == ([], 0)
    assert isinstance(node.result(keyed("a")), Appended)
