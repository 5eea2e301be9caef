"""Large pulls: how much is proposed and read at once."""

import asyncio
from collections import Counter
from unittest.mock import patch

import pytest

from falconq_cluster.server.broker.api.deliveries import Message
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.api.settlements import ActionKind, LeaseAction, SettleRequest
from falconq_cluster.server.broker.delivery import dispatcher as pulls
from falconq_cluster.server.broker.limits import BrokerLimits
from falconq_cluster.server.machine.format.records import skip_records
from falconq_cluster.server.machine.views import reading
from tests.unit.server.broker import consume_rig, lease_rig
from tests.unit.server.broker.lease_rig import Worker
from tests.unit.server.broker.loopback import append
from tests.unit.server.broker.service_rig import Rig

MESSAGES = [f'"{number}"' for number in range(30)]


class Heavy(consume_rig.Rig):
    """Large pulls of several consumers of one topic, each of which has all messages before it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, limits: BrokerLimits | None = None) -> None:
        monkeypatch.setattr(pulls, "READ_COUNT_MAX", 45)
        super().__init__("n1", limits=limits)
        self.publish(*MESSAGES)
        for number in range(6):
            self.consumed(consumer=f"c{number}", batch=1)

    @property
    def waiting_count(self) -> int:
        return self.cluster["n1"].engine.proposer.waiting_count


def test_large_pulls_are_proposed_as_far_as_one_turn_may_read_and_the_others_follow(monkeypatch: pytest.MonkeyPatch):
    rig = Heavy(monkeypatch)
    consumes = [rig.consume(consumer=f"c{number}", batch=20) for number in range(6)]
    assert rig.waiting_count == 2
    small = rig.consume(consumer="c0", batch=5)
    assert rig.waiting_count == 3
    rig.cluster.settle()
    assert [len(consume.got) for consume in consumes] == [20] * 6
    assert len(small.got) == 5
    assert rig.pulls["n1"]._read_count == 0


def test_a_pull_counts_as_what_is_there_and_one_alone_may_be_larger_than_the_bound(monkeypatch: pytest.MonkeyPatch):
    rig = Heavy(monkeypatch)
    few = [rig.consumed(consumer=f"c{number}", batch=28) for number in range(3)]
    assert [len(consume.got) for consume in few] == [28] * 3
    ends = [rig.consume(consumer=f"c{number}", batch=1000) for number in range(3)]
    assert rig.waiting_count == 3
    rig.cluster.settle()
    assert [len(consume.got) for consume in ends] == [1] * 3
    rig.publish(*MESSAGES)
    rig.publish(*MESSAGES)
    large = rig.consume(consumer="c0", batch=1000)
    assert rig.waiting_count == 1
    rig.cluster.settle()
    assert len(large.got) == 60


def test_a_large_pull_that_is_held_back_can_be_given_up_and_ends_in_time(monkeypatch: pytest.MonkeyPatch):
    rig = Heavy(monkeypatch)
    first = [rig.consume(consumer=f"c{number}", batch=20) for number in range(2)]
    given_up, late = rig.consume(consumer="c2", batch=20), rig.consume(consumer="c3", batch=20)
    given_up.poll.cancel()
    assert rig.waiting_count == 2
    rig.cluster.clock.now_ms += 10_001
    rig.cluster.clock.run_due()
    assert late.code == "overloaded"
    rig.cluster.settle()
    assert given_up.answers == []
    assert all(consume.answers for consume in first)
    assert (rig.pulls["n1"]._read_count, rig.pulls["n1"]._held_back) == (0, {})
    assert len(rig.consumed(consumer="c2", batch=20).got) == 20


def test_large_pulls_that_are_refused_make_room_for_the_next(monkeypatch: pytest.MonkeyPatch):
    rig = Heavy(monkeypatch, limits=BrokerLimits(waiting_operations_max=1))
    rig.cluster["n1"].submit(append('"z"'))
    refused = [rig.consume(consumer=f"c{number}", batch=20) for number in range(6)]
    assert [consume.code for consume in refused] == ["overloaded"] * 6
    rig.cluster.settle()
    assert len(rig.consumed(consumer="c0", batch=20).got) == 20


def test_a_lease_that_has_not_ended_is_no_work_for_a_large_pull_though_the_wall_clock_stepped_over_its_end(
    monkeypatch: pytest.MonkeyPatch,
):
    rig = Heavy(monkeypatch)
    leased = Worker(rig.pulls["n1"], count=12, lease_ms=30_000)
    rig.cluster.settle()
    assert len(leased.got) == 12
    rig.cluster.ahead_ms = 3_600_000
    rig.consume(consumer="c0", batch=20)
    rest = Worker(rig.pulls["n1"], count=20)
    assert rest.poll.weight == 18 * rest.poll.cost
    rig.cluster.settle()
    assert len(rest.got) == 18


class Behind:
    """A small poll that waits behind a large pull of its consumer, which is held back by those of two others."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.rig = rig = Heavy(monkeypatch)
        rig.consumed(consumer="c2", batch=29)
        self.large = rig.consumed(consumer="c2", batch=20, wait_ms=5_000)
        self.small = rig.consumed(consumer="c2", batch=1, wait_ms=60_000)
        node = rig.cluster["n1"]
        node.submit(append(*MESSAGES[:18]))
        node.step()
        rig.cluster.commit()
        self.first = [rig.consume(consumer=f"c{number}", batch=20, wait_ms=60_000) for number in range(2)]
        node.apply()
        assert list(rig.pulls["n1"]._held_back) == [self.large.poll]
        assert rig.pulls["n1"].waiting_count == 1


def test_a_large_pull_that_is_held_back_too_long_leaves_its_messages_to_the_polls_behind_it(
    monkeypatch: pytest.MonkeyPatch,
):
    behind = Behind(monkeypatch)
    behind.rig.cluster.clock.now_ms += 15_001
    behind.rig.cluster.clock.run_due()
    assert behind.large.code == "overloaded"
    behind.rig.cluster.settle()
    assert behind.small.got == ['"0"']


def test_a_large_pull_that_can_not_be_proposed_leaves_its_messages_to_the_polls_behind_it(
    monkeypatch: pytest.MonkeyPatch,
):
    behind = Behind(monkeypatch)
    behind.rig.cluster["n1"].is_serving = False
    behind.rig.cluster["n1"].engine._disks_low = None  # As after each command: it is asked again.
    behind.first[0].poll.cancel()
    assert behind.large.code == "not_ready"
    behind.rig.cluster["n1"].is_serving = True
    behind.rig.cluster.settle()
    assert behind.small.got == ['"0"']


async def test_messages_that_come_back_in_any_order_are_read_in_one_go(monkeypatch: pytest.MonkeyPatch):
    rig = Rig("n1")
    service = rig.services["n1"]
    await rig.run(rig.send_all([rig.request(message) for message in MESSAGES]))

    async def pulled() -> list[Message]:
        deadline_ms = rig.cluster.clock.now_ms + 5_000
        request = PullRequest(topic="t", consumer="c", count=30, lease_ms=60_000, deadline_ms=deadline_ms)
        return list((await rig.run(service.pull(request))).messages)

    first = await pulled()
    for place in range(29, -1, -1):
        action = LeaseAction(kind=ActionKind.NACK, lease_id=first[place * 7 % 30].lease_id or "", ms=1 + place)
        deadline_ms = rig.cluster.clock.now_ms + 5_000
        await rig.run(service.settle(SettleRequest(topic="t", consumer="c", actions=[action], deadline_ms=deadline_ms)))
    rig.cluster.advance(1_000)
    passed: list[int] = []

    def counted(data: bytes, position: int, count: int) -> int:
        passed.append(count)
        return skip_records(data, position, count)

    monkeypatch.setattr(reading, "skip_records", counted)
    again = await pulled()
    assert sorted(delivery.message for delivery in again) == sorted(message.encode() for message in MESSAGES)
    assert [delivery.message for delivery in again] != [message.encode() for message in MESSAGES]
    assert sum(passed) == len(MESSAGES) - 1  # The last record ends where its batch does.


async def test_the_pulls_of_one_entry_share_a_scan_and_those_of_the_next_have_another():
    rig = Rig("n1")
    await rig.run(rig.send_all([rig.request(message) for message in MESSAGES]))
    request = PullRequest(topic="t", consumer="c", deadline_ms=rig.deadline_ms)

    async def five() -> list[str]:
        taken = await asyncio.gather(*(rig.services["n1"].pull(request) for _ in range(5)))
        return [each.messages[0].message.decode() for each in taken]

    with patch.object(reading, "Reading", wraps=reading.Reading) as made:
        assert await rig.run(five()) + await rig.run(five()) == MESSAGES[:10]
    assert made.call_count == 2


@pytest.mark.parametrize("count", [1, 2, 10])
def test_one_entry_delivers_a_bounded_number_of_bytes_however_many_pull(count):
    rig, message = lease_rig.Rig(), f'"{"x" * 100_000}"'
    for _ in range(10):
        rig.publish(*[message] * 10)
    workers = [Worker(rig.pulls["n1"], count=count) for _ in range(100 // count)]
    rig.cluster.settle()
    counts = Counter(worker.answer.index for worker in workers for _ in worker.got)
    assert counts.total() == 100
    assert 3_000_000 < max(counts.values()) * len(message) <= BrokerLimits().pull_bytes_max
