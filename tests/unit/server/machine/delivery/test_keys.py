"""Fair turns, limits for each key, and ordered keys, from cluster version 8 on."""

from collections import Counter

import pytest

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.cluster import RaiseVersion
from falconq_cluster.server.machine.commands.consumers import (
    ConsumerSettings,
    DeleteConsumer,
    Expire,
    Ordering,
    SetConsumer,
)
from falconq_cluster.server.machine.commands.deliver import LeaseEach, SettleKind
from falconq_cluster.server.machine.commands.edit import CancelMessage
from falconq_cluster.server.machine.commands.topics import Purge
from falconq_cluster.server.machine.events import LeftUndone
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.stored_settings import AGED, WEIGHTED, Retention, Scheduler, TopicConfig
from falconq_cluster.server.machine.versions import AGED_TURNS_VERSION, LATEST_VERSION
from tests.unit.server.machine.helpers import AT_ONCE, node_of_version, problems_of
from tests.unit.server.machine.keyed import (
    LEASE_MS,
    Worker,
    catch_up,
    key_rows,
    keyed_node,
    put,
    set_consumer,
    set_topic,
)
from tests.unit.server.machine.scans import trim_now
from tests.unit.server.machine.work import calls_of


def names(key, count, first=1):
    return [f"{key}{number}" for number in range(first, first + count)]


def flood(node, count):
    for first in range(0, count, 1000):
        node.result(put(*names("a", 1000, first)))


def fifo(per_key=10, **settings):
    node = keyed_node(ordering=Ordering.KEY, per_key=per_key, **settings)
    return node, Worker(node)


def test_keys_take_turns_across_partitions_and_messages_without_a_key_are_one_key():
    node = keyed_node("key", partitions=2)
    node.result(put("a1", "a2", "a3", "a4", "1", "2"))
    node.result(put("b1", "b2", "3", partition=1))
    assert Worker(node).pull() == ["a1", "1", "b1", "a2", "2", "b2", "a3", "3", "a4"]
    assert key_rows(node) == []


@pytest.mark.parametrize("settings", [{"fairness": "key"}, {"ordering": Ordering.KEY}, {"limit": 5}])
def test_a_new_key_is_among_the_next_deliveries_behind_a_flood(settings):
    node = keyed_node(**settings)
    flood(node, 60_000)
    node.result(put("b1"))
    assert Worker(node).pull(2) == ["a0", "b1"]
    assert node.machine.state.held_count.value == 2
    assert node.views.pending("t", "c") == [59_999, 0]


def test_a_backlog_is_indexed_in_bounded_steps_that_the_leader_continues():
    node = keyed_node()
    flood(node, 30_000)
    node.result(put("b1"))
    worker = Worker(node)
    assert worker.pull(1) == ["a0"]
    node.result(set_topic("key"))
    applied = node.command(put(*names("a", 300, 30_000)))
    assert LeftUndone((("t", "c"),), ()) in applied.events
    assert catch_up(node) > 3
    assert worker.pull(2) == ["a1", "b1"]


@pytest.mark.parametrize(("count", "turn_count"), [(19, 1), (37, 3), (100, 10)])
def test_deliveries_of_a_hundred_waiting_keys_differ_by_at_most_one_turn(count, turn_count):
    node = keyed_node("key")
    backlogs = {f"k{number}-": 1 + number**2 // 50 for number in range(100)}
    for key, backlog in backlogs.items():
        node.result(put(*names(key, backlog)))
    catch_up(node)
    worker, counts = Worker(node), Counter()
    while delivered := worker.pull(count, auto_commit=True):
        counts.update(name.rstrip("0123456789") for name in delivered)
        waiting = [counts[key] for key, backlog in backlogs.items() if counts[key] < backlog]
        assert max(waiting, default=0) - min(waiting, default=0) <= turn_count
    assert counts == backlogs


def test_a_begun_turn_goes_on_where_it_was_after_the_leader_has_looked_for_messages_to_skip():
    node = keyed_node("key")
    index = node.command(put(*names("a", 9), *names("b", 9))).index
    worker = Worker(node)
    assert worker.pull(30, bytes_max=1) == ["a1"]
    node.result(CancelMessage(0, "t", index, 1, 0, 1))
    node.command(Expire([("t", "c")], []))
    assert worker.pull(30)[:5] == ["a3", "a4", "b1", "b2", "b3"]


def test_neighbours_that_turns_deliver_apart_share_a_lease_run_and_are_settled_alone():
    node = keyed_node("key")
    node.result(put("a1", "b1", "a2", "b2", "a3", "b3"))
    worker = Worker(node)
    assert worker.pull(20) == ["a1", "a2", "b1", "b2", "a3", "b3"]
    node.reload()
    [run] = node.machine.state.topics["t"].consumers["c"].in_flight.runs
    assert run.offsets() == list(range(6))
    worker.ack("a1", "b2", "a3", "b3")
    worker.settle(SettleKind.RELEASE, "a2", "b1")
    assert sorted(worker.pull(20)) == ["a2", "b1"]


def test_the_work_of_a_pull_and_the_keys_of_an_entry_do_not_grow_with_the_number_of_keys():
    calls = []
    for key_count in (100, 5000):
        node = keyed_node("key")
        for number in range(2):
            for first in range(0, key_count, 1000):
                batch = (f"k{key}-{number}" for key in range(first, min(first + 1000, key_count)))
                assert len(node.command(put(*batch)).changes) < 300
        catch_up(node)
        node.reload()
        calls.append(calls_of(lambda node=node: Worker(node).pull(10)))
    assert calls[1] < 1.25 * calls[0]


def test_switching_fairness_off_returns_to_the_stored_order_without_repeating_a_message():
    node = keyed_node("key")
    node.result(put("a1", "a2", "a3", "b1", "b2", "a4", "c1"))
    worker = Worker(node)
    assert worker.pull(3, auto_commit=True) == ["a1", "b1", "c1"]
    node.result(set_topic("none"))
    assert worker.pull() == ["a2", "a3", "b2", "a4"]
    catch_up(node)
    assert key_rows(node) == []


def test_consume_keeps_the_stored_order_and_gets_exactly_what_pulls_have_left():
    node = keyed_node("key")
    node.result(put("a1", "a2", "a3", "b1", "b2", "a4"))
    worker = Worker(node)
    assert worker.pull(2, auto_commit=True) == ["a1", "b1"]
    assert node.consume(3) == ['"a2"', '"a3"', '"b2"']
    assert worker.pull() == ["a4"]


def test_priorities_and_their_shares_come_before_turns():
    node = keyed_node("key", scheduler=Scheduler(WEIGHTED, (("high", 2),)))
    node.result(put("a1", "a2", "b1"))
    node.result(put("c1", "c2", "c3", "d1", level=1))
    assert Worker(node).pull() == ["c1", "d1", "a1", "c2", "c3", "b1", "a2"]


def test_an_overdue_level_goes_first_and_its_keys_still_take_turns():
    node = keyed_node("key", scheduler=Scheduler(AGED, (), (("low", 100),)))
    node.result(put("a1", "a2"))
    node.now_ms += 100
    node.result(put("b1", "b2"))
    node.result(put("c1", level=1))
    assert Worker(node).pull() == ["a1", "b1", "a2", "c1", "b2"]


def aged_backlog(waits, *, version=LATEST_VERSION, fairness="none", ordering=Ordering.NONE, limit=0):
    """Returns a worker whose topic has a message for each (name, level, milliseconds that it has waited)."""
    node = node_of_version(version)
    scheduler = Scheduler(AGED, (), (("low", 1000), ("normal", 100)))
    node.result(set_topic(fairness, limit, levels=("low", "normal", "high"), scheduler=scheduler))
    node.result(set_consumer(ordering))
    end_ms = node.now_ms + 10_000
    for name, level, waited_ms in waits:
        node.now_ms = end_ms - waited_ms
        node.result(put(name, level=level))
    node.now_ms = end_ms
    return Worker(node)


@pytest.mark.parametrize("settings", [{"ordering": Ordering.KEY}, {"limit": 50}, {"fairness": "key"}])
@pytest.mark.parametrize(
    ("waits", "before", "expected"),
    [
        ([("1", 1, 5000), ("2", 0, 4000), ("3", 1, 500)], ["1", "3", "2"], ["1", "2", "3"]),
        ([("1", 0, 5000), ("2", 0, 500), ("3", 2, 0)], ["1", "2", "3"], ["1", "3", "2"]),
    ],
    ids=["more overdue", "more urgent"],
)
def test_the_turn_of_a_large_pull_stops_for_a_message_that_is_more_overdue_or_more_urgent(
    settings, waits, before, expected
):
    assert aged_backlog(waits, **settings).pull(100) == expected
    assert aged_backlog(waits, version=AGED_TURNS_VERSION - 1, **settings).pull(100) == before


def test_without_fairness_a_turn_stops_for_an_older_message_of_another_key():
    waits = [("1", 0, 5000), ("a1", 0, 4000), ("2", 0, 3000)]
    assert aged_backlog(waits, ordering=Ordering.KEY).pull(100) == ["1", "a1", "2"]


def test_a_fair_turn_that_stopped_for_a_more_urgent_message_is_finished_before_the_next_key_has_one():
    waits = [("a1", 0, 5000), *((name, 0, 500) for name in ("a2", "a3", "a4", "b1")), ("c1", 2, 0)]
    assert aged_backlog(waits, fairness="key").pull(30) == ["a1", "c1", "a2", "a3", "b1", "a4"]


def test_a_fair_turn_goes_on_while_another_key_keeps_its_level_overdue():
    waits = [("a1", 0, 5000), ("b1", 0, 4000), ("a2", 0, 500), ("c1", 2, 0)]
    assert aged_backlog(waits, fairness="key").pull(30) == ["a1", "a2", "b1", "c1"]


def test_a_key_at_its_limit_waits_until_one_of_its_messages_is_settled_or_the_limit_rises():
    node = keyed_node(limit=2)
    node.result(put(*names("a", 6), "b1"))
    worker = Worker(node)
    assert worker.pull() == ["a1", "b1", "a2"]
    assert node.views.leasable_count("t", "c", 0, node.elapsed_ms) == 0
    assert worker.pull() == []
    worker.ack("a2")
    assert worker.pull() == ["a3"]
    node.result(set_topic(limit=4))
    assert worker.pull() == ["a4", "a5"]


def test_a_pull_takes_several_messages_of_a_key_which_is_then_locked_until_all_are_settled():
    node, worker = fifo(3)
    node.result(put("a1", "b1", "a2", "a3", "a4", "b2"))
    assert worker.pull(4) == ["a1", "a2", "a3", "b1"]
    worker.ack("a1", "a3")
    assert worker.pull() == []
    worker.ack("a2")
    assert worker.pull() == ["a4"]


def test_messages_of_a_key_return_in_order_and_new_ones_follow_them():
    node, worker = fifo()
    node.result(put("a1", "a2", "a3"))
    assert worker.pull() == ["a1", "a2", "a3"]
    node.result(put("a4"))
    node.now_ms += LEASE_MS
    node.reload()
    assert worker.pull() == ["a1", "a2", "a3", "a4"]


def test_a_leased_message_holds_back_the_later_ones_of_its_key_and_never_the_earlier_ones():
    node, worker = fifo()
    node.result(put("a1", "a2", "a3"))
    worker.pull()
    node.result(put("a4"))
    worker.settle(SettleKind.RELEASE, "a3")
    assert worker.pull() == []
    worker.settle(SettleKind.RELEASE, "a1")
    assert worker.pull() == ["a1"]
    worker.ack("a1", "a2")
    assert worker.pull() == ["a3", "a4"]


def test_a_dead_letter_frees_its_key():
    node, worker = fifo(2)
    node.result(put("a1", "a2", "a3"))
    worker.pull()
    worker.settle(SettleKind.RELEASE, "a2")
    worker.settle(SettleKind.REJECT, "a1")
    assert worker.pull() == ["a2", "a3"]


def test_pulls_of_different_workers_that_share_an_operation_never_share_a_key():
    node, _ = fifo()
    node.result(put("a1", "a2", "b1"))
    result = node.result(LeaseEach(0, "t", "c", LEASE_MS, 0, False, [bytes([n]) * 16 for n in range(3)]))
    assert [[each.messages.offset for each in leased.ranges] for leased in result.results] == [[0], [2], []]


def test_the_more_urgent_message_of_a_free_key_goes_first_whatever_the_shares():
    node, worker = fifo(1, scheduler=Scheduler(WEIGHTED))
    node.result(put("a1"))
    node.result(put("a2", "a3", level=1))
    for name in ("a2", "a3", "a1"):
        assert worker.pull() == [name]
        worker.ack(name)


def test_blocked_messages_of_an_earlier_version_keep_their_order_and_stop_no_other_key():
    node = node_of_version(7, MachineLimits(held_per_consumer_max=4))
    node.add_topic("t", TopicConfig(retry=AT_ONCE))
    node.result(SetConsumer(0, "t", "c", ConsumerSettings(ordering=Ordering.KEY)))
    node.result(put(*names("a", 6), "b1"))
    worker = Worker(node)
    assert worker.pull() == ["a1"]
    node.command(RaiseVersion(8))
    node.reload()
    assert worker.pull() == ["b1"]
    node.result(put("a7", level=1))
    before = "a1"
    for name in ("a7", "a2", "a3", "a4", "a5", "a6"):
        worker.ack(before)
        assert worker.pull() == [name]
        before = name
    assert problems_of(node) == []


@pytest.mark.parametrize("operation", [Purge(0, "t"), DeleteConsumer(0, "t", "c")])
def test_queues_that_nobody_needs_are_erased(operation):
    node = keyed_node("key")
    node.result(put(*(f"k{key}-{number}" for number in range(20) for key in range(50))))
    Worker(node).pull(70, auto_commit=True)
    assert key_rows(node)
    node.result(operation)
    catch_up(node)
    assert key_rows(node) == []
    assert problems_of(node) == []


@pytest.mark.parametrize(
    ("operation", "text"),
    [
        (set_topic("tenant"), "'fairness' is 'tenant'"),
        (set_topic(limit=-1), "'maxInFlightPerKey' is -1"),
        (set_consumer(Ordering.KEY, 401), "'messagesPerKey' is 401"),
        (set_consumer(Ordering.NONE, 2), "needs an ordering"),
    ],
)
def test_invalid_settings_are_refused(operation, text):
    result = keyed_node().result(operation)
    assert isinstance(result, Refused)
    assert text in result.detail


def test_the_row_of_a_cursor_behind_trimming_is_the_same_whether_or_not_the_node_has_looked_at_it():
    def rows(*, looks):
        node = keyed_node("key", retention=Retention(acked=True))
        worker, batch = Worker(node), node.command(put("a1", "a2", "b1", "b2")).index
        assert worker.pull(2) == ["a1", "b1"]
        worker.ack("a1")
        node.command(trim_now(node.machine, ["t"], node.now_ms))
        node.result(CancelMessage(0, "t", batch, 3, 0, 3))  # This splits the batch, also where it is trimmed.
        topic = node.machine.state.topics["t"]
        if looks:
            topic.consumers["c"].cursors_of(topic.partitions[0])
        node.result(Purge(0, "t"))
        node.command(trim_now(node.machine, ["t"], node.now_ms))
        return node.everything()

    assert rows(looks=True) == rows(looks=False)


def test_a_consumer_can_be_shown_while_its_cursor_is_among_the_trimmed_messages_of_a_batch():
    node = keyed_node("key", retention=Retention(messages=4), overflow="drop-oldest")
    worker, published_ms = Worker(node), node.now_ms
    node.command(put("a1", "a2", "a3", "a4", "b1", "b2"))
    assert worker.pull(2) == ["a1", "b1"]
    node.command(trim_now(node.machine, ["t"], node.now_ms))
    topic = node.machine.state.topics["t"]
    level, cursor = topic.partitions[0].levels[0], topic.consumers["c"].cursors[0][0]
    assert cursor.delivered_count < level.trimmed_count
    cursor.forget_trimmed_batch(level)  # Any entry that stores this partition's cursors does that.
    assert node.views.consumers.consumer("t", "c").oldest_ms[0] == published_ms
