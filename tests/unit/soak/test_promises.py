"""Each check of the soak notices the fault that it is meant for."""

import asyncio
import random
import time
from typing import Any

import aiohttp
import pytest

from chaos.cluster.resources import MIB, Sample
from tests.soak.actors import actors_of
from tests.soak.bounds import Kept, bounds_of, growth_bound, written_bytes
from tests.soak.dead import Dead
from tests.soak.deliveries import Catalog, Delivery, Subscription
from tests.soak.leases import LEASE_MS
from tests.soak.ordered import ByKey, ByPartition, Growing, Ordered
from tests.soak.publishing import Ledger
from tests.soak.queues import DELIVERIES_MAX, Jobs
from tests.soak.report import table_of
from tests.soak.run import Plan, Report, unused_features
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


def test_the_report_shows_the_seed_the_verdict_and_each_count():
    page = table_of(Report(Plan(600, 20, 7), counts={"fault: SIGTERM": 3, "publish": 1234}))
    assert "seed 7: **passed**" in page
    assert "fault: SIGTERM | 3" in page
    assert "publish | 1,234" in page


def test_memory_that_grows_with_each_wave_on_one_node_fails_the_run_and_a_warm_up_or_a_peak_does_not():
    level = [size << 20 for size in (60, 80, 95, 100, 100, 100, 140, 101, 102)]
    leaking = [(60 + 6 * wave) << 20 for wave in range(9)]
    assert growth_bound([level, level]).is_kept
    report = Report(Plan(600, 20, 7), bounds=[growth_bound([level, leaking])])
    assert not report.is_good
    assert "Over the limit: memory under abandoned requests" in table_of(report)


async def test_a_feature_fault_or_route_that_never_ran_fails_the_run(world: World):
    actors, plan = actors_of(world, ()), Plan(600, 20, 7)
    everything = unused_features(world, actors, plan)
    assert sum(name.startswith("SQS ") and " " not in name[4:] for name in everything) == 23
    world.counts.update(everything)
    world.routes.update(everything)
    assert unused_features(world, actors, plan) == []

    del world.counts["cancel on a fair topic"], world.counts["fault: kill -9 in shard-1"]
    world.routes.remove("POST /v1/pull")
    report = Report(plan, unused=unused_features(world, actors, plan))
    assert report.unused == ["POST /v1/pull", "cancel on a fair topic", "fault: kill -9 in shard-1"]
    assert not report.is_good
    assert "POST /v1/pull | 0" in table_of(report)


async def test_a_delete_whose_connection_breaks_has_an_unknown_outcome_and_is_not_repeated(world: World):
    requests = []

    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.close()

    async with await asyncio.start_server(hang_up, "127.0.0.1") as server:
        outcome = await world.send("DELETE", f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/")
    assert (outcome.kind, len(requests)) == ("unknown", 1)


def subscribed(world: World, **options: Any) -> Subscription:
    """Returns a subscription to a topic with the stored messages 0, 1 and 2 of the key `a`."""
    catalog = Catalog(world, "renders")
    catalog.set_state([catalog.add("a", publisher="one") for _ in range(3)], "stored")
    return Subscription(catalog, "workers", **options)


def deliver(subscription: Subscription, *values: int, ack: bool = True, **fields: str) -> None:
    subscription.delivered([Delivery(value, "a", **fields) for value in values], None)
    subscription.acking(values if ack else ())
    for value in values if ack else ():
        subscription.ack_ended(value)


async def test_a_subscription_that_receives_everything_in_order_passes(world: World):
    subscription = subscribed(world, is_ordered=True, key_limit=2)
    deliver(subscription, 0, 1, ack=False)
    deliver(subscription, 0, 1)
    deliver(subscription, 2, priority="low")
    subscription.check_end()
    assert not world.failures


@pytest.mark.parametrize(
    ("options", "pulls", "check"),
    [
        ({}, [[0, 2]], "nothing acknowledged is lost"),
        ({"is_ordered": True}, [[1], [0, 2]], "a key's messages are delivered in order"),
        ({"is_ordered": True}, [[0, 2, 1]], "a key's messages are delivered in order"),
        ({"is_ordered": True, "receives_max": 3}, [[1], [0, 2]], "a key's messages are delivered in order"),
        ({"key_limit": 2, "is_ordered": True}, [[0, 1, 2]], "a key stays within its limit"),
    ],
)
async def test_a_subscription_names_the_failed_check(world: World, options, pulls, check: str):
    subscription = subscribed(world, **options)
    for values in pulls:
        deliver(subscription, *values)
    subscription.check_end()
    assert list(world.failures) == [check]


@pytest.mark.parametrize(("is_nacked", "failures"), [(False, ["a key stays within its limit"]), (True, [])])
async def test_only_the_running_messages_of_an_unordered_key_count_toward_its_limit(world: World, is_nacked, failures):
    subscription, now = subscribed(world, key_limit=2), time.monotonic()
    pull = Outcome("ok", 200, None, {}, now, now)
    subscription.delivered([Delivery(0, "a"), Delivery(1, "a")], pull)
    if is_nacked:
        subscription.leases.changing(0)
    subscription.delivered([Delivery(2, "a")], pull)
    assert list(world.failures) == failures


async def test_a_dead_letter_may_be_overtaken(world: World):
    subscription = subscribed(world, is_ordered=True, receives_max=1)
    deliver(subscription, 0, ack=False, copy="first")
    deliver(subscription, 1, 2)
    deliver(subscription, 0, copy="moved back")
    subscription.check_end()
    assert not world.failures


async def test_a_message_whose_only_ack_failed_counts_as_lost(world: World):
    subscription = subscribed(world)
    deliver(subscription, 0, 1)
    subscription.acking([2])
    subscription.ack_ended(2, has_failed=True)
    assert subscription.lost() == [2]


async def test_deliveries_that_contradict_a_publish_or_an_edit_are_detected(world: World):
    subscription = subscribed(world)
    catalog = subscription.catalog
    catalog.set_state([catalog.messages[0]], "cancelled")
    catalog.published([refused := catalog.add("a")], Outcome("refused", 503, {}, {}, 0.0, 0.1))
    deliver(subscription, 0, 1, refused.value, catalog.add("a", delay_ms=600_000).value)
    deliver(subscription, 2, priority="high")
    deliver(subscription, 99, ack=False)
    subscription.check_end()
    assert set(world.failures) == {
        "a cancelled message is not delivered",
        "a refused message is not delivered",
        "a delayed message is not delivered early",
        "a message is delivered with its priority",
        "only published messages are delivered",
    }
