"""Settled messages behind an unsettled one count toward no limit, and leave the store."""

from contextlib import suppress
from itertools import chain

import pytest

from falconq_cluster.server.machine.commands.append import Append, Appended
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.cluster import RaiseVersion
from falconq_cluster.server.machine.commands.consumers import (
    ConsumerSettings,
    DeleteConsumer,
    Seek,
    SetConsumer,
    Start,
    StartKind,
)
from falconq_cluster.server.machine.commands.deliver import LeasePull, Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.commands.edit import CancelMessage
from falconq_cluster.server.machine.commands.topics import Purge, SetFairTopic
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations.cleanup import check_cost, is_due
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, REJECT, Retention, TopicSettings
from falconq_cluster.server.machine.versions import JOINED_GAPS_VERSION, LATEST_VERSION, SETTLED_GAPS_VERSION
from falconq_cluster.server.machine.views import reading
from falconq_cluster.server.machine.views.settled_scan import WAIT_MS
from tests.costs import bounded
from tests.unit.server.machine.edits import position_of
from tests.unit.server.machine.helpers import append, node_of_version, problems_of, pull
from tests.unit.server.machine.mixed.run import StragglerRun
from tests.unit.server.machine.scans import remove_settled_now, trim_now

NONCE = bytes(16)


def work_queue(version=LATEST_VERSION, fairness="none", partitions=1, overflow=REJECT, **limits):
    node = node_of_version(version)
    given = TopicSettings(partitions, retention=Retention(acked=True, **limits), overflow=overflow)
    node.result(SetFairTopic(0, "t", 0, False, given, fairness=fairness))
    return node


def lease(node, count, consumer="c"):
    """Returns the offsets of the leased messages."""
    leased = node.result(LeasePull(0, "t", consumer, count, 1 << 20, 3_600_000, 0, NONCE, 0))
    return [each.messages.offset + n for each in leased.ranges for n in range(each.messages.count)]


def settle(node, offsets, consumer="c", kind=SettleKind.ACK):
    assert not node.result(
        Settle(0, "t", consumer, [SettleItem(kind, 0, offset, NONCE, 60_000) for offset in offsets])
    ).failed


def sweep(node):
    """Does what the leader does within two seconds."""
    node.now_ms += WAIT_MS
    for _ in range(3):
        node.result(remove_settled_now(node.machine, "t", node.now_ms))
        node.result(trim_now(node.machine, ["t"], node.now_ms))
    assert problems_of(node) == []


def peek(node, offset=0):
    return [each.offset for each in node.views.peek("t", partition=0, offset=offset, count=1000)]


def batches(node):
    return [keys.read_batch_key(key) for key in node.store.scan_keys(keys.BATCH, keys.prefix_end(keys.BATCH))]


def with_straggler(**settings):
    """Returns a node with ten single messages in two levels, of which the first and the eighth are not settled."""
    node = work_queue(**settings)
    ids = [(node.publish(str(n), level=int(n % 3 == 2)), node.machine.applied_index)[1] for n in range(10)]
    settle(node, set(lease(node, 10)) - {0, 7})
    return node, ids


def test_settled_batches_become_one_gap_although_another_level_lies_between_them():
    node, _ = with_straggler()
    sweep(node)
    assert [(each.base, each.record_count, each.is_gap) for each in batches(node)] == [
        (0, 1, False),
        (1, 4, True),
        (7, 1, False),
        (9, 1, True),
    ]
    topic = node.views.topic("t")
    assert (topic.retained_count, topic.retained_bytes) == (2, 2 * len(pack_record(b"0")))
    assert peek(node) == [0, 7]
    assert peek(node, 2) == [7]


def test_a_message_that_is_settled_in_order_needs_no_gap():
    node, _ = with_straggler()
    assert remove_settled_now(node.machine, "t", node.now_ms).levels, "a new leader looks at everything"
    node.publish("10")
    settle(node, lease(node, 1))
    assert not remove_settled_now(node.machine, "t", node.now_ms + WAIT_MS - 1).levels
    assert remove_settled_now(node.machine, "t", node.now_ms + WAIT_MS).levels


def test_the_gaps_go_with_the_last_message_before_them():
    node, _ = with_straggler()
    sweep(node)
    settle(node, [0, 7])
    sweep(node)
    assert batches(node) == []


def test_an_older_cluster_version_keeps_them():
    node, _ = with_straggler(version=SETTLED_GAPS_VERSION - 1)
    assert not remove_settled_now(node.machine, "t", node.now_ms + WAIT_MS).levels


@pytest.mark.parametrize("fairness", ["none", "key"])
def test_a_new_consumer_and_a_seek_skip_the_gaps_and_lose_nothing(fairness):
    node, _ = with_straggler(fairness=fairness)
    sweep(node)
    node.result(SetConsumer(0, "t", "late", ConsumerSettings()))
    assert lease(node, 2, "late") == [0, 7]
    settle(node, [0, 7], "late")
    node.result(Seek(0, "t", "c", Start(StartKind.OFFSET, 3)))
    assert lease(node, 1) == [7]
    settle(node, [7])
    sweep(node)
    for name in ("c", "late"):
        view = node.views.consumers.consumer("t", name)
        assert (sum(view.lag), sum(view.lost)) == (0, 0)


def test_messages_around_a_gap_are_found_by_their_ids():
    node, ids = with_straggler()
    node.publish("10", level=1)
    last = node.machine.applied_index
    sweep(node)
    found = [position_of(node.views, "t", index, 0) for index in [*ids, last]]
    assert [each and each.offset for each in found] == [n if n in (0, 7, 10) else None for n in range(11)]
    assert node.result(CancelMessage(0, "t", ids[3], 0, 0, 3)).code == "message_not_found"


def test_a_message_stays_until_every_consumer_has_settled_it():
    node, _ = with_straggler()
    node.result(SetConsumer(0, "t", "slow", ConsumerSettings()))
    sweep(node)
    assert len(peek(node)) == 10
    node.result(DeleteConsumer(0, "t", "slow"))
    sweep(node)
    assert peek(node) == [0, 7]


def test_a_consumer_that_is_newer_than_the_scan_stops_the_removal():
    node, _ = with_straggler()
    removal = remove_settled_now(node.machine, "t", node.now_ms + WAIT_MS)
    node.result(SetConsumer(0, "t", "new", ConsumerSettings()))
    node.result(removal)
    assert len(lease(node, 10, "new")) == 10


def test_a_stored_retry_stays():
    node = work_queue()
    node.publish(*"abcdefgh")
    offsets = lease(node, 8)
    settle(node, [0, 5], kind=SettleKind.NACK)
    settle(node, set(offsets) - {0, 5})
    sweep(node)
    assert peek(node) == [0, 5]


def test_a_repeated_pull_still_reads_its_settled_messages():
    node = work_queue()
    node.publish("a")
    node.publish("b")
    assert lease(node, 1) == [0]
    pull = LeasePull(0, "t", "c", 1, 1 << 20, 0, 0, NONCE, 0, auto_commit=True, attempt="1")
    first = node.result(pull)
    sweep(node)
    assert node.result(pull).ranges == first.ranges
    assert peek(node) == [0, 1]


@pytest.mark.parametrize(("limits", "left_count"), [({}, 10), ({"bytes": 1 << 20}, 7)])
def test_a_batch_with_few_settled_messages_is_split_only_for_a_limit(limits, left_count):
    node = work_queue(**limits)
    node.publish(*"0123456789")
    settle(node, lease(node, 10)[2:7:2])
    sweep(node)
    assert node.views.topic("t").retained_count == len(peek(node)) == left_count


@pytest.mark.parametrize("overflow", [REJECT, DROP_OLDEST])
def test_a_limit_does_not_count_settled_messages_even_before_they_are_removed(overflow):
    node = work_queue(fairness="key", overflow=overflow, messages=130)
    node.result(Append(0, "t", 0, 0, 20, pack_record(b"1", "slow") * 20, True))
    for _ in range(12):
        records = b"".join(pack_record(b"1", str(tenant)) for tenant in range(100))
        assert isinstance(node.result(Append(0, "t", 0, 0, 100, records, True)), Appended)
        node.result(trim_now(node.machine, ["t"], node.now_ms))
        settle(node, [offset for offset in lease(node, 120) if offset >= 20])
    assert peek(node)[:20] == list(range(20))
    is_refused = isinstance(node.result(append(*"x" * 111)), Refused)
    assert is_refused == (overflow == REJECT)


def test_the_sweep_visits_the_levels_of_an_idle_fair_consumer_once():
    node = work_queue(fairness="key", partitions=256)
    node.result(SetConsumer(0, "t", "c", ConsumerSettings()))
    state = node.machine.state
    asked = state, state.topics["t"], state.topics["t"].consumers["c"]
    assert check_cost(*asked) >= 256
    assert not is_due(*asked, node.elapsed_ms)
    assert check_cost(*asked) == 0
    node.publish("a")
    assert is_due(*asked, node.elapsed_ms)


def with_alternating_gaps(count, **settings):
    """Returns a node whose first message is unsettled, and of whose others every second one was settled later."""
    node = work_queue(**settings)
    for number in range(count + 1):
        node.publish(str(number))
    offsets = lease(node, count + 1)
    for settled in (offsets[1::2], offsets[2::2]):
        settle(node, settled)
        sweep(node)
    return node


def test_the_gaps_of_an_earlier_version_are_joined_once_the_version_has_risen():
    node = with_alternating_gaps(100, version=JOINED_GAPS_VERSION - 1)
    assert len(batches(node)) == 101
    node.result(RaiseVersion(JOINED_GAPS_VERSION))
    node.reload()
    sweep(node)
    assert [(each.base, each.record_count) for each in batches(node)] == [(0, 1), (1, 100)]


def test_a_peek_passes_a_bounded_number_of_gaps_and_continues_where_it_stopped(monkeypatch):
    monkeypatch.setattr(reading, "SKIPPED_MAX", 20)
    node = with_alternating_gaps(100)
    node.publish("last")
    views, found = node.views, []
    for _ in range(10):
        with bounded(node.store, 40, "a peek"), suppress(reading.ReadUnfinishedError):
            found = views.peek("t", partition=0, offset=0, count=5)
    assert [each.offset for each in found] == [0, 101]


@pytest.mark.parametrize("fairness", ["none", "key"])
@pytest.mark.parametrize(("offset", "lost_count"), [(0, 4), (3, 3), (5, 3), (12, 1)])
def test_a_consumer_that_starts_among_gaps_loses_only_real_messages(fairness, offset, lost_count):
    node = work_queue(fairness=fairness)
    node.publish(*"0123456789abcdefghij")
    settle(node, set(lease(node, 20)) - {0, 5, 10, 15})
    sweep(node)
    node.result(SetConsumer(0, "t", "late", ConsumerSettings(Start(StartKind.OFFSET, offset))))
    node.result(Purge(0, "t"))
    assert sum(node.views.consumers.consumer("t", "late").lost) == lost_count


def test_a_fair_consumer_passes_a_long_gap_in_bounded_steps():
    node = work_queue(fairness="key")
    node.publish("slow")
    lease(node, 1)
    for _ in range(20):
        node.publish(*"x" * 1000)
        for _ in range(3):
            node.result(LeasePull(0, "t", "c", 400, 1 << 20, 0, 0, NONCE, 0, auto_commit=True))
        sweep(node)
    node.publish("last")
    assert [each.record_count for each in batches(node)] == [1, 20_000, 1]
    node.limits = MachineLimits(index_rows_max=2)
    node.reload()
    node.result(SetConsumer(0, "t", "late", ConsumerSettings()))
    pulls = [lease(node, 1, "late") for _ in range(6)]
    assert (pulls[:2], [*chain(*pulls)]) == ([[0], []], [0, 20_001])


def test_a_limit_holds_although_one_consumer_settles_in_hundreds_of_levels_beside_an_idle_one():
    node = work_queue(partitions=200, overflow=DROP_OLDEST, messages=990)
    node.result(SetConsumer(0, "t", "idle", ConsumerSettings()))
    for partition in range(200):
        node.publish(*"abcde", partition=partition)
    node.result(remove_settled_now(node.machine, "t", node.now_ms))
    for partition in range(200):
        node.publish("f", partition=partition)
        node.result(pull(2, partition=partition))
    for _ in range(3):
        node.result(pull(1000))
        node.result(remove_settled_now(node.machine, "t", node.now_ms))
    assert node.views.topic("t").retained_count == 990


@pytest.mark.slow
def test_workers_that_keep_a_few_messages_agree_with_the_model():
    runs = [StragglerRun(seed) for seed in range(4)]
    for run in runs:
        run.run()
    assert sum(run.replicas.effects["RemoveSettled"] for run in runs) > 20
