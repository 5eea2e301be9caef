"""Messages that always fail: they wait longer each time, leave room for others, and end as dead letters."""

import pytest

from falconq_cluster.server.machine.commands.consumers import Expire
from falconq_cluster.server.machine.commands.deliver import Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.stored_settings import AGED, STRICT, WEIGHTED, Retry, Scheduler
from tests.unit.server.machine.dead_topics import LEVELS, NONCE, lease, marks, node_with, put, settle, stored
from tests.unit.server.machine.helpers import Node

SCHEDULERS = (Scheduler(STRICT), Scheduler(WEIGHTED), Scheduler(AGED, (), (("high", 3_600_000),)))


def test_by_default_a_message_that_always_fails_is_a_dead_letter_after_20_deliveries_and_an_hour() -> None:
    node = Node()
    node.publish("poison")
    since_ms, delivery_count = node.now_ms, 0
    while not stored(node):
        delivery_count += len(lease(node, 1))
        node.result(Settle(0, "t", "c", [SettleItem(SettleKind.NACK, 0, 0, NONCE, ms=-1)]))
        node.now_ms += 1000
    assert delivery_count == 20
    assert marks(stored(node)[0])["falconq-dead-deliveries"] == "20"
    assert 3_000_000 < node.now_ms - since_ms < 4_200_000


@pytest.mark.parametrize("scheduler", SCHEDULERS, ids=lambda scheduler: scheduler.policy)
@pytest.mark.parametrize("count", [1, 4])
def test_messages_that_fail_at_once_leave_half_of_their_level_to_fresh_ones(scheduler: Scheduler, count: int) -> None:
    node = node_with(retry=Retry(0, 0), deliveries_max=0, scheduler=scheduler)
    for n in range(40):
        put(node, str(n).encode(), level=2)
    poison = lease(node, 10)
    settle(node, SettleKind.NACK, *(offset for _, offset in poison))
    fresh_count = again_count = 0
    while fresh_count < 20:
        node.reload()
        for place in lease(node, count):
            is_again = place in poison
            fresh_count, again_count = fresh_count + (not is_again), again_count + is_again
            settle(node, SettleKind.NACK if is_again else SettleKind.ACK, place[1])
        assert 0 <= again_count - fresh_count <= 1


def test_what_fails_in_a_level_takes_no_turn_of_another_level() -> None:
    node = node_with(retry=Retry(0, 0))
    put(node, b"0", level=2)
    put(node, b"1", level=0)
    put(node, b"2", level=0)
    for _ in range(3):
        assert lease(node, 1) == [(0, 0)]
        settle(node, SettleKind.NACK, 0)
    assert lease(node) == [(0, 0), (0, 1), (0, 2)]


def test_delays_grow_from_a_second_to_five_minutes_and_are_spread_by_a_fifth() -> None:
    retry = Retry()
    assert [retry.range_ms(failed) for failed in (1, 2, 3, 9, 10, 500)] == [
        (1000, 1200),
        (1600, 2400),
        (3200, 4800),
        (204_800, 300_000),
        (240_000, 300_000),
        (240_000, 300_000),
    ]
    for failed in (1, 2, 9, 20, 1000):
        waits = [retry.wait_ms(failed, partition, offset) for partition in (0, 1, 255) for offset in range(1000)]
        least_ms, most_ms = retry.range_ms(failed)
        assert least_ms <= min(waits)
        assert max(waits) <= most_ms
        tenth = (most_ms - least_ms) // 10
        for part in range(10):
            count = sum(least_ms + part * tenth <= wait < least_ms + (part + 1) * tenth for wait in waits)
            assert 200 < count < 400, "a tenth of the time has about a tenth of the messages"


def test_a_delay_without_room_between_its_limits_is_exact() -> None:
    assert {Retry(500, 500).wait_ms(failed, 3, offset) for failed in (1, 7) for offset in range(50)} == {500}
    assert {Retry(0, 9000).wait_ms(failed, 3, 7) for failed in (1, 50)} == {0}


def test_messages_whose_leases_end_together_twice_come_again_one_after_the_other() -> None:
    node = node_with()
    node.publish(*(str(n) for n in range(100)))
    assert len(lease(node, 100)) == 100
    # The leases of one pull share a row, and so their first back-off.
    node.now_ms += 1000 + 1200
    assert len(lease(node, 100)) == 100
    node.now_ms += 1000 + 1599
    assert lease(node, 100) == []
    sizes = []
    for _ in range(4):
        node.now_ms += 201
        node.reload()
        sizes.append(len(lease(node, 100)))
    assert sum(sizes) == 100
    assert min(sizes) > 10


def test_a_lease_that_ends_for_the_last_time_makes_a_dead_letter() -> None:
    node = node_with(deliveries_max=2)
    put(node, b"1")
    for _ in range(2):
        assert lease(node) == [(0, 0)]
        node.now_ms += 10_000
    node.command(Expire([("t", "c")], []))
    assert [message.level for message in stored(node)] == [LEVELS.index("low")]
