"""The hash does not depend on the order in memory. Hashes that diverged under 0.2.0 agree again after the upgrade."""

import copy

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Done
from falconq_cluster.server.machine.commands.cluster import RaiseVersion
from falconq_cluster.server.machine.commands.edit import CancelMessage
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.row_codec import encode_row
from falconq_cluster.server.machine.machine import read_meta
from falconq_cluster.server.machine.state.sorted_table import SortedTable
from falconq_cluster.server.machine.versions import KEY_QUEUES_VERSION, SORTED_CHANGES_VERSION
from tests.unit.server.machine.helpers import append, node_of_version
from tests.unit.server.machine.keyed import lease, put, set_consumer, set_topic


def fair_node(*consumers, version=KEY_QUEUES_VERSION):
    """Returns a node whose consumers have each taken a message out of turn, and the cancellation of another."""
    node = node_of_version(version)
    node.command(set_topic("key"), *(set_consumer(name=name) for name in consumers))
    published = node.command(put(*(f"{key}{number}" for key in "abc" for number in range(5))))
    node.command(*(lease(2, consumer=name) for name in consumers))
    return node, CancelMessage(0, "t", published.index, 14, 0, 14)


def with_another_hash(node):
    node.store.write([(keys.META, encode_row(replace(read_meta(node.store), digest=bytes(16))))])
    node.reload()


def test_a_sorted_table_has_the_order_of_its_keys_however_it_was_filled():
    table = SortedTable()
    table["c"] = 3
    table.update(b=2, e=5)
    table.setdefault("a", 1)
    table["d"] = 4
    assert (table.pop("e"), table.pop("e", None)) == (5, None)
    del table["c"]
    for each in (table, copy.deepcopy(table), dict(table)):
        assert (list(each), list(each.values()), list(reversed(each))) == (["a", "b", "d"], [1, 2, 4], ["d", "b", "a"])
    assert table.popitem() == ("a", 1)
    table.clear()
    assert list(table.items()) == []


def test_an_entry_changes_each_key_once_and_in_key_order():
    node = node_of_version()
    *changes, meta = node.command(append("1", topic="z"), append("2", topic="a"), append("3", topic="z")).changes
    assert [key for key, _ in changes] == sorted({key for key, _ in changes})
    assert meta[0] == keys.META


def test_hashes_are_compared_until_an_edit_meets_two_consumers_at_version_8():
    node, cancel = fair_node("workers", "audit")
    assert node.machine.is_digest_comparable
    assert node.result(cancel) == Done()
    assert not node.machine.is_digest_comparable
    node.reload()
    assert not node.machine.is_digest_comparable
    node.command(RaiseVersion(SORTED_CHANGES_VERSION))
    assert node.machine.is_digest_comparable
    node.reload()
    assert node.machine.is_digest_comparable


def test_hashes_stay_comparable_with_one_consumer():
    node, cancel = fair_node("workers")
    assert node.result(cancel) == Done()
    node.reload()
    assert node.machine.is_digest_comparable


def test_the_rise_to_version_9_gives_equal_data_one_hash_and_different_data_another():
    right, reordered, wrong = (fair_node("workers", "audit")[0] for _ in range(3))
    for node in (right, reordered):
        node.command(lease(1, consumer="audit"))
    wrong.command(lease(1, consumer="workers"))
    with_another_hash(reordered)
    for node in (right, reordered, wrong):
        node.command(RaiseVersion(SORTED_CHANGES_VERSION))
    assert right.everything() == reordered.everything()
    assert right.machine.digest != wrong.machine.digest
