"""Each check of the soak notices the fault that it is meant for."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import aiohttp
import pytest

from chaos.cluster.resources import MIB, Sample
from tests.soak.bounds import Kept, bounds_of, written_bytes
from tests.soak.dead import Dead
from tests.soak.ordered import ByKey, ByPartition, Growing, Ordered
from tests.soak.publishing import Ledger
from tests.soak.queues import DELIVERIES_MAX, LEASE_MS, Jobs
from tests.soak.report import table_of
from tests.soak.run import Plan, Report
from tests.soak.scripts.client import Client
from tests.soak.streams import Streams, as_event
from tests.soak.topics import Abandoned
from tests.soak.world import Outcome, World


@pytest.fixture
async def world():
    async with aiohttp.ClientSession() as session:
        yield World([], session, random.Random(1), asyncio.Event())


def message(value: int, offset: int) -> dict[str, Any]:
    return {"message": {"n": value}, "partitionID": 0, "offset": offset, "priority": "low"}


def response(sent: float, ended: float) -> Outcome:
    return Outcome("ok", 200, {}, {}, sent, ended)


async def test_a_correct_ledger_passes(world: World):
    ledger = Ledger(sure={1, 2}, maybe={1, 2, 3}, groups=[[1, 2]])
    for offset, value in enumerate((1, 2)):
        ledger.receive(world, "orders", message(value, offset))
    ledger.check(world, "orders")
    assert not world.failures


@pytest.mark.parametrize(
    ("came", "promise"),
    [
        ([1], "nothing acknowledged is lost"),
        ([1, 2, 2], "a message is stored once"),
        ([1, 2, 9], "only published messages are delivered"),
        ([1, 2, 3], "an atomic batch is stored completely or not at all"),
    ],
)
async def test_a_ledger_names_the_failed_check(world: World, came: list[int], promise: str):
    ledger = Ledger(sure={1, 2}, maybe={1, 2, 3, 4}, groups=[[3, 4]])
    for offset, value in enumerate(came):
        ledger.receive(world, "orders", message(value, offset))
    ledger.check(world, "orders")
    assert list(world.failures) == [promise]


async def test_an_offset_with_two_messages_is_detected(world: World):
    ledger = Ledger()
    ledger.receive(world, "orders", message(1, 0))
    ledger.receive(world, "orders", message(2, 0))
    assert list(world.failures) == ["an offset holds one message"]


def delivery(value: int, *, count: int = 1) -> dict[str, Any]:
    return message(value, value) | {"id": f"{value}.0", "deliveryCount": count, "lease": {"id": f"lease-{value}"}}


async def test_overlapping_leases_and_redelivery_after_an_ack_are_detected(world: World):
    jobs = Jobs(world)
    jobs._check_delivery(delivery(1), response(0.0, 0.1))
    jobs._check_delivery(delivery(1), response(0.2, 0.3))
    assert list(world.failures) == ["a message is leased to one worker at a time"]
    after = LEASE_MS / 1000
    jobs._check_delivery(delivery(1), response(after, after + 0.1))
    jobs.leases.settled("1.0", after + 0.2)
    jobs._check_delivery(delivery(1), response(2 * after, 2 * after + 0.1))
    assert world.failures["a message is leased to one worker at a time"] == 1
    assert world.failures["a settled message is not redelivered"] == 1


async def test_too_many_deliveries_are_detected(world: World):
    jobs = Jobs(world)
    jobs._check_delivery(delivery(1, count=DELIVERIES_MAX), response(0.0, 0.1))
    assert not world.failures
    jobs._check_delivery(delivery(2, count=DELIVERIES_MAX + 1), response(0.0, 0.1))
    assert list(world.failures) == ["maxDeliveries limits the deliveries"]


def dead_letter(
    value: int, *, priority: str = "low", reason: str = "it does not build", times: int = 1
) -> dict[str, Any]:
    headers = {"falconq-dead-id": f"{value}.0", "falconq-dead-reason": reason, "falconq-dead-deliveries": str(times)}
    return message(value, value) | {"priority": priority, "headers": headers}


async def test_duplicate_altered_and_early_dead_letters_are_detected(world: World):
    jobs = Jobs(world)
    jobs.published = dict.fromkeys((1, 2, 3), "low")
    dead = Dead(world, jobs)
    dead.receive(dead_letter(1))
    assert not world.failures
    dead.receive(dead_letter(1))
    dead.receive(dead_letter(2, priority="mid"))
    dead.receive(dead_letter(3, reason="maxDeliveries", times=DELIVERIES_MAX - 1))
    assert world.failures == {
        "a dead letter is moved once": 1,
        "a dead letter keeps its level": 1,
        "no message is dead-lettered before maxDeliveries": 1,
    }


def of_key(step: int) -> dict[str, Any]:
    return {"message": {"key": "a", "step": step}, "partitionID": 0, "offset": step - 1}


@pytest.mark.parametrize(("kind", "name"), [(ByKey, "key"), (ByPartition, "partition")])
async def test_a_message_out_of_order_and_two_at_once_are_detected(world: World, kind: type[Ordered], name: str):
    ordered = kind(world, Growing(world))
    ordered.check([of_key(1)])
    assert not world.failures
    ordered.check([of_key(2)])
    assert list(world.failures) == [f"a {name}'s messages are delivered in order"]
    ordered.settled.update({"a": 5, "0": 5})
    ordered.check([of_key(5), of_key(6)])
    assert world.failures == {
        f"a {name}'s messages are delivered in order": 1,
        f"one message of a {name} is in flight": 1,
    }


async def test_a_redelivered_acknowledged_event_is_detected(world: World):
    streams = Streams(world)
    for number in (1, 2):
        assert streams.receive(as_event(number, number)) == 1
    streams.acknowledged_id = 1
    streams.receive(as_event(3, 2))
    assert not world.failures
    streams.receive(as_event(4, 1))
    assert list(world.failures) == ["an acknowledged event is not redelivered"]
    streams.receive(as_event(4, 9))
    assert world.failures["event ids increase"] == 1


async def test_early_and_late_expiry_of_a_consumer_are_detected(world: World):
    abandoned = Abandoned(world)
    abandoned.check(is_there=True, sent=500.0, ended=500.1)
    abandoned.check(is_there=False, sent=620.0, ended=620.1)
    assert not world.failures
    abandoned.check(is_there=False, sent=500.0, ended=500.1)
    abandoned.check(is_there=True, sent=700.0, ended=700.1)
    assert world.failures == {"a consumer does not expire early": 1, "an unused consumer expires": 1}


async def test_an_unexpected_response_fails_a_script(world: World):
    client = Client(world, "script-1", "peek")
    client.equal("peek shows what is there", [1], [1])
    assert not world.failures
    client.equal("peek shows what is there", [1], [1, 2])
    assert list(world.failures) == ["peek shows what is there"]


@pytest.mark.parametrize("what", ["journal", "store", "snapshots", "memory"])
def test_unbounded_growth_exceeds_its_limit(what: str):
    name = {"memory": "resident_bytes", "snapshots": "snapshot_bytes"}.get(what, f"{what}_bytes")
    small = Sample(seconds=0.0, node="n1", resident_bytes=MIB, file_bytes=MIB, file_count=1, descriptor_count=1)
    large = Sample(**{**small._asdict(), "seconds": 9.0, name: 1024 * MIB})
    kept = [Kept(0.0, 3 * MIB)]
    assert all(bound.is_kept for bound in bounds_of([small], kept))
    (broken,) = [bound for bound in bounds_of([small, large], kept) if not bound.is_kept]
    assert (broken.what, broken.last_bytes) == (what, 1024 * MIB)


def test_written_bytes_are_counted_across_compactions():
    sizes = [4, 8, 2, 7]
    samples = [Sample(float(at), "n1", 1, 1, 1, 1, journal_bytes=size) for at, size in enumerate(sizes)]
    assert written_bytes(samples) == 4 + 5
    assert written_bytes([]) == 0


def test_the_report_names_the_seed_the_verdict_and_the_kills():
    report = Report(Plan(600, 20, 7), kills={"leader by kill -9": 3}, counts={"publish": 1234})
    page = table_of(report)
    assert "seed 7: 1,234 answers, **no promise broken**" in page
    assert "leader by kill -9: 3" in page
