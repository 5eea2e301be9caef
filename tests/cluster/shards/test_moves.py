"""Families move between real shards, and their clients' ids, leases and streams stay valid."""

import asyncio
import json
from itertools import product

import pytest
import pytest_asyncio

from falconq_cluster.client import AsyncClient
from falconq_cluster.client import Queue as TypedQueue
from falconq_cluster.client.errors import BadRequest
from tests.cluster.support import held_moves
from tests.cluster.support.clients import Http
from tests.cluster.support.held_moves import held_move, restart_with_held_moves
from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.shard_load import IS_LONG, SETTINGS, judged, kill_leader
from tests.cluster.support.sqs import Queue, sqs_client, sqs_url
from tests.cluster.support.timed_scenarios import ms_of
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

pytestmark = pytest.mark.asyncio(loop_scope="module")
SHARDS = ("shard-0", "shard-1")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with Http() as http:
        with sharded(tmp_path_factory.mktemp("shards"), http, has_sqs=True, **SETTINGS) as made:
            await made.form(3, 3)
            yield made


@pytest_asyncio.fixture(loop_scope="module")
async def client(cluster):
    urls = [node.url for shard in cluster for node in shard.nodes.values()]
    async with AsyncClient(urls, timeout_s=DEADLINE_SECONDS) as made:
        yield made


async def test_ids_keys_leases_receipts_polls_and_streams_survive_a_move_and_the_move_back(cluster, client):
    queue = Queue(sqs_client(sqs_url(cluster.node()), tries=5), "jobs")
    queue.send("received")
    receipts = queue.receive(VisibilityTimeout=600)
    keyed = await client.publish("shop.orders", "leased", idempotency_key="order-1")
    await client.publish("shop.orders", "delayed", delay_ms=3_600_000)
    (leased,) = await client.pull("shop.orders", "packer", lease_ms=600_000)
    stream = client.events("shop.orders", "watcher")
    assert (await anext(stream)).message == "leased"
    for target in ("shard-1", "shard-0"):
        polling = asyncio.create_task(client.pull("shop.orders", "packer", wait_ms=20_000, lease_ms=600_000))
        moved = await cluster.run("shard", "move", "shop", "jobs", target, "--json")
        assert json.loads(moved.stdout) == {"homes": {"shop": target, "jobs": target}}
        again = await client.publish("shop.orders", "leased", idempotency_key="order-1")
        assert (again.id, again.duplicate) == (keyed.id, True)
        await client.publish("shop.orders", target)
        assert [each.message for each in await polling] == [target]
        assert (await anext(stream)).message == target
    await stream.aclose()
    await leased.ack()
    queue.delete(*receipts)
    assert queue.attributes()["ApproximateNumberOfMessagesNotVisible"] == "0"
    assert (await client.topic("shop.orders")).delayed_count == 1


async def test_schedules_and_rates_survive_a_move_and_the_move_back(cluster, client):
    await client.put_topic("timers")
    await client.put_consumer("timers", "daily", {"rate": {"messages": 1, "perMs": 86_400_000}})
    await client.put_schedule("timers", "tick", "tick", every_ms=1000)
    assert await client.pull("timers", "daily", wait_ms=20_000)
    for target in ("shard-1", "shard-0"):
        await cluster.run("shard", "move", "timers", target)
        before = (await client.schedule("timers", "tick")).runs["published"]

        async def has_run(before=before):
            return (await client.schedule("timers", "tick")).runs["published"] > before

        await until("the schedule runs in its new shard", has_run)
        assert not await client.pull("timers", "daily")
    paused = await client.pause_schedule("timers", "tick")
    messages = await client.pull("timers", "all", count=400)
    times_ms = [ms_of(each.header("falconq-scheduled-at")) for each in messages]
    assert times_ms == [times_ms[0] + 1000 * number for number in range(paused.runs["published"])]


async def test_a_keys_limits_are_set_through_any_shard_and_survive_a_move_and_the_move_back(cluster, client):
    await cluster.place(plans="shard-1")
    plans = TypedQueue("plans", int, partition_key=lambda number: ("acme", "birch")[number % 2])
    async with AsyncClient(cluster.node("shard-0").url, timeout_s=DEADLINE_SECONDS, direct=False) as relayed:
        limits = [
            await plans.limit_key(relayed, "acme", max_in_flight=2),
            await plans.limit_key(relayed, "birch", rate="1/d"),
        ]
        assert await relayed.key_limit("plans", "acme") == limits[0]
        for number in range(4):  # Some of these families get their home in the other shard.
            await TypedQueue(f"unplaced{number}", int).limit_key(relayed, "acme", max_in_flight=2)
            assert (await client.topic(f"unplaced{number}")).settings["workQueue"]
    assert (await client.topic("plans")).settings["workQueue"]
    await plans.publish_batch(client, range(20))
    running = await client.pull("plans", count=20, lease_ms=600_000)
    assert sorted(each.partition_key for each in running) == ["acme", "acme", "birch"]
    for target in ("shard-0", "shard-1"):
        await cluster.run("shard", "move", "plans", target)
        assert (
            sorted((await client.key_limits("plans", fresh=True)).limits, key=lambda each: each.partition_key) == limits
        )
        assert not await client.pull("plans", count=20)
        running.sort(key=lambda each: each.partition_key)
        await running.pop(0).ack()
        [following] = await client.pull("plans", count=20, lease_ms=600_000)
        assert following.partition_key == "acme"
        running.append(following)


async def test_a_move_that_would_separate_linked_topics_or_names_no_family_is_refused(cluster, client):
    await client.put_topic("linked", {"deadLetterTopic": "failed"})
    for family, text in (("linked", "both families"), ("shpo", "(shpo)"), ("linked.a", "name that")):
        assert text in (await cluster.run("shard", "move", family, "shard-1", code=65)).stderr
    assert await client.moves("shard-1") == []


async def test_a_running_redrive_keeps_its_families_together(cluster, client):
    await cluster.place(origin="shard-0", letters="shard-0")
    await client.put_topic("origin", {"deadLetterTopic": "letters"})
    await client.publish_batch("origin", list(range(100)))
    for job in await client.pull("origin", "c", count=100):
        await job.reject("it is broken")
    await client.redrive("origin", rate=1)
    with pytest.raises(BadRequest, match="would hide the dead jobs"):
        await client.put_topic("origin", {"deadLetterTopic": ""})
    for family in ("origin", "letters"):
        assert "both families" in (await cluster.run("shard", "move", family, "shard-1", code=65)).stderr
    await client.delete_topic("origin")


async def test_unused_queues_that_are_linked_move_together_to_one_that_has_messages(cluster, client):
    await cluster.place(busy="shard-1")
    sqs = sqs_client(sqs_url(cluster.node()), tries=5)
    dead, busy = Queue(sqs, "dead"), Queue(sqs, "busy")
    Queue(sqs, "idle", RedrivePolicy=dead.as_target())
    busy.send()
    busy.set(RedrivePolicy=dead.as_target())
    assert [(await client.home(name)).shard for name in ("idle", "dead")] == ["shard-1"] * 2


async def test_a_drain_empties_a_shard_and_keeps_linked_families_together(cluster, client):
    await client.publish("f1.kept", 1)
    assert "its families have left" in (await cluster.run("shard", "drain", "shard-1")).stdout

    async def is_empty():
        return not await client.families("shard-1")

    await until("the shard has deleted its copies", is_empty)
    assert [each.message for each in await client.pull("f1.kept", "reader")] == [1]


async def test_two_families_leave_one_shard_for_two_others_at_once(tmp_path):
    homes = {"held": "shard-1", "passing": "shard-2"}
    async with Http() as http:
        with sharded(tmp_path, http, **SETTINGS) as shards:
            await shards.form(1, 1, 1)
            await shards.place(**dict.fromkeys(homes, "shard-0"))
            restart_with_held_moves(shards)
            await asyncio.gather(*(shard.wait_ready() for shard in shards))
            async with AsyncClient(shards.node().url, timeout_s=DEADLINE_SECONDS) as client:

                async def publish(moment):
                    for family in homes:
                        await client.publish(family, [family, moment])

                await publish("before")
                async with held_move(shards, "held", "shard-1", "before-fence"):
                    async with held_move(shards, "passing", "shard-2", "copy"):
                        await publish("during both")
                    await shards.run("shard", "move", "passing", "shard-2")
                    await publish("during one")
                await shards.run("shard", "move", "held", "shard-1")
                for family, shard in homes.items():
                    assert (await client.home(family)).shard == shard
                    pulled = [each.message for each in await client.pull(family, "c", count=10)]
                    assert pulled == [[family, moment] for moment in ("before", "during both", "during one")]


async def test_a_move_under_load_loses_and_duplicates_nothing_although_a_leader_is_killed_at_each_step(cluster, client):
    restart_with_held_moves(cluster)
    for _ in range(4):
        await client.publish_batch("moves.ballast", ["x" * 100_000] * 8)
    sent = []

    async def publish():
        while True:
            sent.append((await client.publish("moves.python", len(sent))).offset)
            await asyncio.sleep(0.05)

    async with judged(cluster, {"moves": "shard-0"}, has_sessions=False) as load:
        publishing = asyncio.create_task(publish())
        await load.progress()
        with load.fault("a move is aborted"):
            async with held_move(cluster, "moves", "shard-1", "before-fence"):
                await cluster.run("shard", "move", "moves", "shard-1", "--abort")
        await load.progress()
        assert (await client.home("moves")).shard == "shard-0"
        for index, step in enumerate(held_moves.STEPS):
            # A shard is the source in one direction, and the target in the other.
            for victim, target in product(SHARDS if IS_LONG else [SHARDS[index % 2]], SHARDS[::-1]):
                with load.fault(f"the leader of {victim} is killed at the step {step} of the move to {target}"):
                    async with held_move(cluster, "moves", target, step):
                        await kill_leader(cluster, victim)
                    assert f"is in {target}" in (await cluster.run("shard", "move", "moves", target)).stdout
                await load.progress()
        assert not publishing.done(), publishing.result()
        publishing.cancel()
    assert sent == list(range(len(sent)))
    for shard in cluster:
        await shard.compare_stores()
