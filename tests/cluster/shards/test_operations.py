"""Commands, the Python client and the task brokers, on three real shards of one member each."""

import asyncio
import json
from collections import defaultdict
from contextlib import ExitStack

import dramatiq
import pytest
import pytest_asyncio
from celery import Celery
from kombu import pools
from taskiq.kicker import AsyncKicker

from falconq_cluster.client import AsyncClient, Client, Spread
from falconq_cluster.tasks.dramatiq import DramatiqBroker
from falconq_cluster.tasks.taskiq import TaskiqBroker
from tests.cluster.support.clients import Http
from tests.cluster.support.operated_shards import check_backup, sharded
from tests.cluster.support.task_apps.work import recorded, worker
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

pytestmark = pytest.mark.asyncio(loop_scope="module")
NAMES = ["shard-0", "shard-1", "shard-2"]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with Http() as http:
        with sharded(tmp_path_factory.mktemp("shards"), http) as made:
            await made.form(1, 1, 1)
            yield made


@pytest_asyncio.fixture(loop_scope="module")
async def client(cluster):
    async with AsyncClient(cluster.node("shard-0").url, timeout_s=DEADLINE_SECONDS) as made:
        yield made


async def test_commands_add_open_close_place_list_and_remove(cluster, client):
    cluster.make("spare").start()
    await cluster.wait_pending("spare")
    assert "falconq shard add spare" in (await cluster.run("shard", "list")).stdout
    await cluster.run("shard", "add", "spare")
    assert "deadLetterTopic" in (await cluster.run("shard", "open", "spare")).stderr
    for name in ("first", "second"):
        await client.publish(name, 1)
    (automatic,) = await client.families("spare", count=1)
    await cluster.run("shard", "close", "spare")
    assert "is in spare" in (await cluster.run("shard", "place", f"{automatic.family}.any", at="shard-1")).stdout
    assert automatic.family in (await cluster.run("shard", "families", "spare")).stdout
    rows = [line.split()[:5] for line in (await cluster.run("shard", "list")).stdout.splitlines()]
    assert ["spare", "active", "closed", "1", "n1"] in rows
    await cluster.run("shard", "place", automatic.family, "shard-1", code=65)
    await cluster.run("shard", "remove", "spare", code=65)
    for name in ("first", "second"):
        await client.delete_topic(name)
    await cluster.run("shard", "remove", "spare")
    cluster.clusters.pop("spare").close()
    assert [
        shard["name"] for shard in json.loads((await cluster.run("shard", "list", "--json")).stdout)["shards"]
    ] == NAMES
    assert "balanced" in (await cluster.run("shard", "balance")).stdout
    status = json.loads((await cluster.run("cluster", "status", "--shard", "shard-2", "--json")).stdout)
    assert status["clusterID"] == (await client.shards()).named("shard-2").cluster_id


@pytest.mark.parametrize(("direct", "relayed_count"), [(True, 1), (False, 20)])
async def test_both_clients_go_to_the_home_after_one_relayed_request(cluster, direct, relayed_count):
    entrance = cluster.node("shard-2")

    def publish_blocking():
        with Client(entrance.url, direct=direct) as client:
            for number in range(20):
                client.publish("f1.direct", number)

    async def publish_async():
        async with AsyncClient(entrance.url, direct=direct) as client:
            for number in range(20):
                await client.publish("f1.direct", number)

    for publish in (lambda: asyncio.to_thread(publish_blocking), publish_async):
        before = await cluster["shard-2"].metric(entrance, "falconq_relayed_requests_total")
        await publish()
        relayed = await cluster["shard-2"].metric(entrance, "falconq_relayed_requests_total") - before
        assert relayed == relayed_count


async def test_a_stream_across_all_shards_keeps_the_order_of_each_key(client):
    clicks, seen = Spread("clicks", 3), defaultdict(list)
    for topic, shard in zip(clicks.topics, NAMES, strict=True):
        await client.place_family(topic, shard)
        await client.put_topic(topic)
        await client.put_consumer(topic, "count", {"ordering": "key"})
    counting = client.worker(clicks, "count", wait_ms=200)

    @counting.handler
    async def count(message):
        seen[message.topic, message.partition_key].append(message.message)
        if sum(map(len, seen.values())) == 60:
            counting.stop()

    working = asyncio.create_task(counting.run())
    async with client.spread_producer(clicks) as producer:
        for number in range(60):
            await producer.publish(number // 12, partition_key=f"user-{number % 12}")
    await asyncio.wait_for(working, DEADLINE_SECONDS)
    assert list(seen.values()) == [[0, 1, 2, 3, 4]] * 12
    assert {topic for topic, _ in seen} == set(clicks.topics)


async def test_celery_dramatiq_and_taskiq_run_and_retry_tasks_whose_queues_are_in_other_shards(
    cluster, client, tmp_path
):
    for queue, shard in (("celery", 1), ("reports", 2), ("dramatiq", 2), ("taskiq", 1)):
        await client.place_family(queue, NAMES[shard])
    url, queues = cluster.node("shard-0").url, ("celery", "reports", "f0")
    (tmp_path / "outage").touch()
    commands = (
        f"celery -A tests.cluster.support.task_apps.celery_app worker -P solo -Q {','.join(queues)}",
        "dramatiq tests.cluster.support.task_apps.dramatiq_app --processes 1 --threads 2",
        "taskiq worker tests.cluster.support.task_apps.taskiq_app:broker --workers 1",
    )
    with ExitStack() as stack:
        for command in commands:
            stack.enter_context(worker(command, url, tmp_path))
        app = stack.enter_context(Celery(broker=url.replace("http", "falconq"), set_as_current=False))
        stack.callback(pools.reset)
        actors, tasks = DramatiqBroker(url), TaskiqBroker(url)
        stack.callback(actors.close)
        for number in range(21):
            await asyncio.to_thread(app.send_task, "work", (number,), queue=queues[number % 3])
            await asyncio.to_thread(actors.enqueue, dramatiq.Message("dramatiq", "work", (number,), {}, {}))
            await AsyncKicker("work", tasks, {}).kiq(number)
        await tasks.shutdown()
        wanted = sorted(f"{name} {number}" for name in ("celery", "dramatiq", "taskiq") for number in range(21))

        async def all_ran():
            return set(recorded(tmp_path)) == set(wanted)

        await until(f"every task has run; see {tmp_path}", all_ran)
        # A broadcast reaches the worker through topics that Celery names itself.
        assert await asyncio.to_thread(app.control.ping, timeout=DEADLINE_SECONDS, limit=1)
    assert sorted(recorded(tmp_path)) == wanted
    assert {"reports", "dramatiq"} <= {each.family for each in await client.families("shard-2")}


async def test_all_shards_are_backed_up_and_restored_and_a_dead_one_does_not_block_the_others(
    cluster, client, tmp_path
):
    topics = [f"f{number}.saved" for number in range(3)]
    for topic in topics:
        await client.publish(topic, "before")
    assert "3 shards" in (await cluster.run("cluster", "backup", tmp_path / "one", code=2)).stderr
    for name in ("falconq-20200101T000000Z.backup", "falconq-20200101T000000Z.shard-1.backup"):
        (tmp_path / name).touch()
    lines = (await cluster.run("cluster", "backup", tmp_path, "--keep", "1", "--json")).stdout.splitlines()
    files = {each["shard"]: each["file"] for each in map(json.loads, lines)}
    assert list(files) == ["shard-1", "shard-2", "shard-0"]
    assert sorted(map(str, tmp_path.iterdir())) == sorted(files.values())

    for topic in topics:
        await client.publish(topic, "after")
    cluster["shard-1"].kill_all()
    (partial := tmp_path / "partial").mkdir()
    assert "of shard-1" in (await cluster.run("cluster", "backup", partial, "--timeout", "2s", code=69)).stderr
    assert sorted(file.suffixes[0] for file in partial.iterdir()) == [".shard-0", ".shard-2"]

    for shard in cluster.clusters.values():
        shard.kill_all()
    for name, file in files.items():
        assert json.loads(await check_backup(file, "--json"))["shard"] == name
        await cluster.restore(name, files["shard-2"] if name == "shard-0" else file)
    refused = await cluster.run("shard", "adopt", "--force", code=65)
    assert "shard-0 was restored from a backup of shard-2" in refused.stderr
    await cluster.restore("shard-0", files["shard-0"])
    for name in NAMES[1:]:
        await cluster.wait_pending(name)
    await cluster.run("shard", "adopt")
    await cluster.run("shard", "accept", *NAMES[1:])
    for topic in topics:
        await client.publish(topic, "restored")
        assert [each.message for each in await client.pull(topic, "reader", count=9)] == ["before", "restored"]
