"""While one shard is dead or hangs, the topics of the others work for every kind of client."""

import asyncio
import json
from contextlib import ExitStack

import pytest
import pytest_asyncio
from celery import Celery
from kombu import pools

from falconq_cluster.client import AsyncClient, Client, Handlers, Spread
from falconq_cluster.client import Queue as TypedQueue
from falconq_cluster.client.workers.leasing.leases import Source, lease_of
from falconq_cluster.tasks.leases import LeaseKeeper
from tests.cluster.support.clients import Http
from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.sqs import Queue, refused, sqs_client, sqs_url
from tests.cluster.support.task_apps.work import recorded, worker
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

pytestmark = pytest.mark.asyncio(loop_scope="module")
LONG_LEASE_MS = 3_600_000
"""A request for such a lease is retried for 30 seconds."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    async with Http() as http:
        with sharded(tmp_path_factory.mktemp("shards"), http, has_sqs=True) as made:
            await made.form(1, 1, 1)
            yield made


@pytest_asyncio.fixture(loop_scope="module")
async def client(cluster):
    """It talks to shard-1, which stays up. The shards that a test has killed start again before the next one."""
    for shard in cluster:
        if not shard.running:
            shard.start()
    for shard in cluster:
        await shard.wait_ready()
    async with AsyncClient(cluster.node("shard-1").url, timeout_s=DEADLINE_SECONDS) as made:
        yield made


async def test_pulls_skip_a_hung_shard_until_it_recovers(cluster, client):
    await client.publish("f2.hung", "late")
    await client.publish_batch("f1.hung", [1, 2])
    entrance, body = cluster.node("shard-1"), {"topics": ["f2.hung*", "f1.hung"], "consumer": "c"}
    hung = cluster.node("shard-2")
    hung.pause()
    try:
        assert (await cluster.call(entrance, "POST", "/v1/pull", body)).body["deliveries"][0]["message"] == 1
        assert (await cluster.call(entrance, "POST", "/v1/pull", body)).body["deliveries"][0]["message"] == 2
        assert (await cluster.call(entrance, "POST", "/v1/pull", body)).body["details"]["shard"] == "shard-2"
    finally:
        hung.resume()
    assert [each.message for each in await client.pull_topics(body["topics"], "c")] == ["late"]


async def test_workers_settle_the_messages_of_other_shards_while_one_is_dead(cluster, client, caplog):
    clicks = Spread("clicks", 2)
    for topic, shard in zip(clicks.topics, ("shard-2", "shard-1"), strict=True):
        await client.place_family(topic, shard)
        await client.publish(topic, topic)
    url, is_dead, begun = cluster.node("shard-1").url, asyncio.Event(), []
    keeper, sources = LeaseKeeper(lambda: Client(url), LONG_LEASE_MS), [Source(each, "tasks") for each in clicks.topics]
    with Client(url) as blocking:
        held = [keeper.pull(blocking, [source])[0][1] for source in sources]
    counting = client.worker(clicks, "count", lease_ms=LONG_LEASE_MS, wait_ms=100)

    @counting.handler
    async def count(job):
        begun.append(job)
        await is_dead.wait()
        if job.topic == "clicks-1":
            await asyncio.sleep(0.1)  # The other acknowledgement is sent first.

    async def have_begun():
        return len(begun) == 2

    async def are_settled():
        return [(await client.consumer("clicks-1", name)).in_flight for name in ("count", "tasks")] == [0, 0]

    working = asyncio.create_task(counting.run())
    await until("both messages are being handled", have_begun)
    cluster["shard-2"].kill_all()
    is_dead.set()
    for message in held:
        keeper.finish(lease_of(message))
    await until("the messages of the healthy shard are settled", are_settled)
    assert "will be settled later" not in caplog.text  # They did not wait until the other request had given up.
    cluster["shard-2"].start()
    counting.stop()
    await working
    await asyncio.to_thread(keeper.close)
    assert [(await client.consumer("clicks-0", name)).in_flight for name in ("count", "tasks")] == [0, 0]


async def test_commands_placement_and_sqs_work_without_a_dead_shard_and_name_it(cluster, client):
    sqs = sqs_client(sqs_url(cluster.node("shard-1")))
    await cluster.place(alive="shard-1", gone="shard-2")
    await asyncio.to_thread(lambda: [Queue(sqs, name) for name in ("alive", "gone")])
    for name in ("shard-1", "shard-2"):
        await client.update_shard(name, is_open=True)
    cluster["shard-2"].kill_all()

    listed = await cluster.run("topic", "list", "--json", code=69)
    assert {each["name"] for each in json.loads(listed.stdout)} & {"alive", "gone"} == {"alive"}
    assert "the topics of shard-2 are missing" in listed.stderr
    assert "alive" in (await cluster.run("topic", "list", "--shard", "shard-1")).stdout

    async def top_with_the_new_topic():
        frame = (await cluster.run("top", "--once", "--every", "200ms")).stdout
        return frame if "alive" in frame else None

    assert "shard-2" in await until("shard-1 has sampled its new topic", top_with_the_new_topic)
    assert "--shard" in (await cluster.run("cluster", "transfer", "n1", code=65)).stderr

    assert sqs.list_queues(QueueNamePrefix="ali")["QueueUrls"][0].endswith("/alive")
    with refused("ServiceUnavailable", 503):
        sqs.list_queues()

    for kind in "abcd":
        assert (await cluster.call(cluster.node(), "PUT", f"/v1/topics/put-{kind}", {})).status == 201
        path = f"/v1/topics/sent-{kind}/messages"
        assert (await cluster.call(cluster.node("shard-1"), "POST", path, {"message": 1})).status == 201
        Queue(sqs, f"queue-{kind}")
    for name in ("shard-1", "shard-2"):
        await client.update_shard(name, is_open=False)


async def test_celery_workers_start_and_run_tasks_while_their_events_commands_and_other_queues_are_down(
    cluster, client, tmp_path
):
    await cluster.place(billing="shard-1", reports="shard-1")
    url = cluster.node("shard-1").url
    command = "celery -A tests.cluster.support.task_apps.celery_app worker -c 1 -E"

    async def run(queue, name):
        await asyncio.to_thread(app.send_task, "note", (name,), queue=queue)

        async def has_run():
            return name in recorded(tmp_path)

        await until(f"the task {name} has run; see {tmp_path}", has_run)

    async def both_reply():
        return len(await asyncio.to_thread(app.control.ping, timeout=2, limit=2)) == 2

    with ExitStack() as stack:
        app = stack.enter_context(Celery(broker=url.replace("http", "falconq"), set_as_current=False))
        stack.callback(pools.reset)
        stack.enter_context(worker(f"{command} -P prefork -n early -Q billing,mail", url, tmp_path))
        await run("mail", "before")
        cluster["shard-0"].kill_all()
        stack.enter_context(worker(f"{command} -P threads -n late -Q shop,reports", url, tmp_path))
        await run("reports", "started during the outage")
        await run("billing", "survived the outage")
        cluster["shard-0"].start()
        await cluster["shard-0"].wait_ready()
        for queue in ("mail", "shop"):
            await run(queue, f"{queue} is back")
        await until("both workers take commands", both_reply)
    assert "Trying to re-establish" not in (tmp_path / "celery.out").read_text()


async def test_a_drain_needs_only_the_shards_of_its_queues(cluster, client):
    await cluster.place(near="shard-0", nearer="shard-1", far="shard-2")
    handlers = Handlers()
    for name in ("near", "nearer"):
        handlers.on(queue := TypedQueue(name, int))(print)
        await queue.publish(client, 1)
    await client.publish("far", 1)
    cluster["shard-2"].kill_all()
    assert await handlers.drain(client) == 2
    page = await cluster.call(cluster.node("shard-1"), "GET", "/v1/topics?names=near,nearer&max=1")
    assert page.headers["Link"] == '</v1/topics?names=near%2Cnearer&max=1&after=near>; rel="next"'
    assert (await cluster.call(cluster.node("shard-1"), "GET", "/v1/topics?names=near,far")).status == 503
