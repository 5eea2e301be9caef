"""Delivery rates in the machine: how many deliveries they allow, and when a long poll would wake."""

from collections import Counter

import pytest

from falconq_cluster.server.machine.commands.append import Append
from falconq_cluster.server.machine.commands.consumers import (
    ConsumerSettings,
    Expire,
    Ordering,
    Seek,
    SetRatedConsumer,
    Start,
)
from falconq_cluster.server.machine.commands.deliver import LeasePull, Pull, Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.delivery.rates import USAGE_KEPT_MS, burst_of
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.stored_settings import NO_RATE, Rate
from tests.unit.server.machine.helpers import node_of_version, problems_of

NONCE = bytes(16)
DAY_MS = 86_400_000


def limited(backlogs, **rates):
    node = node_of_version()
    for key, count in backlogs.items():
        node.result(Append(0, "t", 0, 0, count, pack_record(b"1", key) * count, may_create=True))
    set_rates(node, **rates)
    return node


def set_rates(node, **rates):
    return node.result(SetRatedConsumer(0, "t", "c", ConsumerSettings(), **rates))


def pull(node, count=400, *, auto_commit=True):
    """Returns the delivered messages."""
    leased = node.result(LeasePull(0, "t", "c", count, 1 << 20, 0, 0, NONCE, 0, auto_commit))
    return node.views.read_ranges("t", [each.messages for each in leased.ranges])


def could_deliver(node):
    return node.views.leasable_count("t", "c", 0, node.elapsed_ms) > 0


@pytest.mark.parametrize("setting", ["rate", "key_rate"])
@pytest.mark.parametrize(
    "rate", [Rate(1, DAY_MS), Rate(100, 60_000), Rate(10, 1000), Rate(7, 1000, 3), Rate(20_000, 1000)], ids=str
)
def test_a_worker_that_wakes_a_little_late_gets_the_rate_and_no_more(setting, rate):
    node, times_ms = limited({"a": 3 * rate.messages + 3000}, **{setting: rate}), []
    end_ms = node.now_ms + 2 * rate.per_ms + 1
    while node.now_ms < end_ms:
        while could_deliver(node):
            times_ms += [node.now_ms] * len(pull(node))
        assert node.views.is_rate_limited("t", "c", node.elapsed_ms)
        node.now_ms = node.views.next_allowed_ms("t", "c", node.elapsed_ms) - 1
        assert not could_deliver(node)
        node.now_ms += 21
    assert len(times_ms) >= 0.98 * 2 * rate.messages
    most = rate.messages + burst_of(rate)
    assert all(last_ms - first_ms >= rate.per_ms for first_ms, last_ms in zip(times_ms, times_ms[most:], strict=False))


@pytest.mark.parametrize("setting", ["rate", "key_rate"])
@pytest.mark.parametrize("rate", [Rate(10, 1000), Rate(50, 1000, 5)], ids=str)
def test_the_limit_holds_by_a_clock_that_differs_by_a_few_milliseconds(setting, rate):
    """Users see log time, which is drawn to the wall clock and so differs a little from elapsed time."""
    node, count = limited({"a": 100}, **{setting: rate}), 0
    end_ms = node.now_ms + rate.per_ms + 3
    while node.now_ms <= end_ms:
        count += len(pull(node))
        node.now_ms += 1
    assert count == rate.messages + burst_of(rate)


def test_an_exhausted_key_delays_no_other_and_both_rates_apply():
    node = limited({"flood": 1000, "b": 1, "c": 5}, rate=Rate(4, 60_000, 4), key_rate=Rate(2, 60_000, 2))
    assert Counter(each.key for each in pull(node)) == {"flood": 2, "b": 1, "c": 1}
    node.now_ms += 15_000
    assert [each.key for each in pull(node)] == ["c"]
    assert {each.key: each.waits_for for each in node.views.consumers.keys("t", "c", 5).keys} == {
        "flood": "key_rate",
        "c": "key_rate",
    }


@pytest.mark.parametrize("setting", ["rate", "key_rate"])
@pytest.mark.parametrize("kind", [SettleKind.NACK, SettleKind.RELEASE])
def test_redeliveries_count(setting, kind):
    node = limited({"a": 1}, **{setting: Rate(1, 10_000)})
    assert pull(node, auto_commit=False)
    node.result(Settle(0, "t", "c", [SettleItem(kind, 0, 0, NONCE)]))
    assert not pull(node)
    assert not could_deliver(node)
    node.now_ms += 10_000
    assert could_deliver(node)
    assert pull(node)


@pytest.mark.parametrize("setting", ["rate", "key_rate"])
def test_consume_keeps_the_rate(setting):
    node = limited({"a": 10}, **{setting: Rate(3, 60_000, 3)})
    counts = [sum(each.count for each in node.result(Pull(0, "t", "c", -1, 10, 1 << 20, "")).ranges) for _ in range(2)]
    assert counts == [3, 0]


@pytest.mark.parametrize("setting", ["rate", "key_rate"])
def test_a_changed_rate_applies_at_once_and_forgets_no_delivery(setting):
    node = limited({"a": 10}, **{setting: Rate(1, DAY_MS)})
    assert len(pull(node)) == 1
    set_rates(node, **{setting: Rate(1, 1000)})
    node.reload()
    assert not pull(node)
    node.now_ms += 1000
    assert len(pull(node)) == 1
    set_rates(node, **{setting: NO_RATE})
    assert len(pull(node)) == 8


def test_a_seek_does_not_renew_the_total_rate():
    node = limited({"a": 10}, rate=Rate(1, DAY_MS))
    assert pull(node)
    node.result(Seek(0, "t", "c", Start()))
    assert not pull(node)


def test_the_rows_of_keys_leave_the_store_once_their_usage_has_drained():
    node = limited({f"k{number}": 1 for number in range(150)}, key_rate=Rate(1, 1000))
    assert len(pull(node)) == 150
    node.now_ms += 1000 + USAGE_KEPT_MS
    for _ in range(2):
        node.command(Expire([("t", "c")], []))
    assert [
        key for key, _ in node.everything() if key[:1] in (keys.KEY_USAGE, keys.USAGE_TIMER, keys.THROTTLE_TIMER)
    ] == []
    assert problems_of(node) == []


def test_a_rate_without_a_period_is_refused():
    assert "'rate.perMs' is 0" in set_rates(limited({"a": 1}), rate=Rate(5, 0)).detail


@pytest.mark.parametrize("ordering", [Ordering.NONE, Ordering.KEY], ids=lambda each: each.name)
def test_a_released_message_of_an_exhausted_key_waits_quietly_until_the_rate_is_removed(ordering):
    node = limited({"a": 2}, key_rate=Rate(1, DAY_MS))
    node.result(SetRatedConsumer(0, "t", "c", ConsumerSettings(ordering=ordering)))
    [first] = pull(node, auto_commit=False)
    node.result(Settle(0, "t", "c", [SettleItem(SettleKind.RELEASE, 0, first.offset, NONCE, 0)]))
    for _ in range(3):
        assert pull(node, auto_commit=False) == []
        node.now_ms += 5000
    assert not could_deliver(node)
    set_rates(node, key_rate=NO_RATE)
    assert first.offset in [each.offset for each in pull(node, auto_commit=False)]


def test_the_retry_of_an_exhausted_key_wakes_no_poll_for_its_priority():
    node = limited({"b": 3}, key_rate=Rate(1, DAY_MS))
    node.result(Append(0, "t", 0, 1, 1, pack_record(b"1", "a"), may_create=True))
    [urgent] = pull(node, 1, auto_commit=False)
    node.result(Settle(0, "t", "c", [SettleItem(SettleKind.NACK, 0, urgent.offset, NONCE, 0)]))
    assert not node.result(LeasePull(0, "t", "c", 1, 1 << 20, 0, 1, NONCE, 0, False)).ranges
    assert (node.views.leasable_count("t", "c", 1, node.elapsed_ms), could_deliver(node)) == (0, True)
