"""Clients leave a paused node, directly and behind a load balancer, and never leave a healthy one.

The seven seconds after which any request gives up are made endless here. So a call ends only if a probe has ended its
request, and no test needs to measure a time.
"""

import asyncio
import json
import random
import re
import signal
from collections import Counter
from contextlib import AsyncExitStack, ExitStack, aclosing, closing

import pytest

from falconq_cluster.client import AsyncClient, Client
from falconq_cluster.client.connections import async_transport, retries, transport
from tests.clients.balancer import balancer
from tests.clients.typescript import install
from tests.clients.ways import running
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.nginx import nginx
from tests.cluster.support.waiting import DEADLINE_SECONDS, until, wait_for

ENDLESS_S = 3600
WAIT_MS = 20_000
JOB_COUNT = 20
TYPESCRIPT = """
import { once } from "node:events";
import { Client } from "falconq-cluster";
const [url, topic] = JSON.parse(process.argv[1]);
Math.random = () => 0;
const connect = () => new Client(url, { timeoutMs: 3_600_000, silenceMs: 3_600_000 });
const [busy, waiting] = [connect(), connect()];
await busy.publish(topic + "-stored", "ts 1");
await waiting.pull(topic, "ts");
const pull = async () => (await waiting.pull(topic, "ts", { waitMs: 20_000 }))[0] ?? pull();
const pulled = pull();
const isPaused = once(process, "SIGUSR2");
console.log("ready");
await isPaused;
await busy.publish(topic + "-stored", "ts 2");
console.log((await pulled).message);
"""
PULL_IN_TYPESCRIPT = """
import { Client } from "falconq-cluster";
const client = new Client(process.argv[1]);
for (let count = 0; count < 30; count++) await client.pull("idle", "warm");
await client.pull("idle", "ts", { waitMs: 5000 });
"""


@pytest.fixture(autouse=True)
def _only_probes_end_requests(monkeypatch):
    monkeypatch.setattr(retries, "TRY_S", ENDLESS_S)
    for module in (transport, async_transport):
        monkeypatch.setattr(module, "SILENT_S", ENDLESS_S)
    monkeypatch.setattr(random.SystemRandom, "random", lambda _: 0.0)  # Each client begins at its first address.


@pytest.fixture
async def cluster(tmp_path):
    async with Http() as http:
        with closing(Cluster(tmp_path, http)) as made:
            made.start()
            await made.wait_ready()
            yield made


async def test_clients_leave_a_paused_node(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(install(tmp_path))
    for topic, is_balanced in (("direct", False), ("balanced", True)):
        await cluster.wait_ready()
        async with asyncio.timeout(DEADLINE_SECONDS), AsyncExitStack() as stack:
            await pause_the_leader(cluster, topic, stack, is_balanced=is_balanced)


@pytest.mark.parametrize("policy", ["", "least_conn;", "random;"], ids=["round robin", "least connections", "random"])
async def test_behind_any_balancer_a_waiting_pull_and_an_idle_stream_use_one_request(
    cluster, tmp_path, monkeypatch, policy
):
    monkeypatch.chdir(install(tmp_path))
    servers = " ".join(f"server 127.0.0.1:{node.http_port};" for node in cluster.running)
    location = "location / { proxy_pass http://nodes; proxy_set_header Host $http_host; proxy_buffering off; }"

    async def wait_alone(url, work):
        """Other waiting requests would even out the counts by which the balancer chooses."""
        async with AsyncClient(url) as client:
            for _ in range(30):  # The client gets to know all nodes.
                await client.put_topic("idle")
            await work(client)

    async def follow(client):
        async with aclosing(client.events("idle", "stream")) as events:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(events), 5)

    async def pull_in_typescript(url):
        async with running("node", "--input-type=module", "-e", PULL_IN_TYPESCRIPT, url) as script:
            assert await script.wait() == 0

    with ExitStack() as stack:
        upstream = f"upstream nodes {{ {policy} {servers} }}"
        urls = [stack.enter_context(nginx(tmp_path / "proxies", [], location, http=upstream)) for _ in range(3)]
        await asyncio.gather(
            wait_alone(urls[0], lambda client: client.pull("idle", "python", wait_ms=5000)),
            wait_alone(urls[1], follow),
            pull_in_typescript(urls[2]),
        )

        def requests():
            log = "".join(each.read_text() for each in tmp_path.glob("proxies/*/access.log"))
            return Counter(re.findall(r"/consumers/(python|stream|ts)/", log))

        await asyncio.to_thread(wait_for, "nginx has logged all of them", lambda: len(requests()) == 3)
    assert requests() == {"python": 1, "stream": 1, "ts": 1}


async def pause_the_leader(cluster, topic, stack, *, is_balanced):
    leader = await cluster.leader()
    others = [node for node in cluster.running if node is not leader]
    service = stack.enter_context(balancer([leader.http_port]))
    url = service.url if is_balanced else ",".join(node.url for node in (leader, *others))
    healthy = await stack.enter_async_context(AsyncClient(others[0].url, timeout_s=DEADLINE_SECONDS))
    plain = [stack.enter_context(Client(url, timeout_s=DEADLINE_SECONDS)) for _ in range(3)]
    clients = [await stack.enter_async_context(AsyncClient(url, timeout_s=ENDLESS_S)) for _ in range(5)]
    stored, jobs, runs, is_paused = f"{topic}-stored", f"{topic}-jobs", Counter(), asyncio.Event()

    await healthy.put_topic(topic)
    await healthy.publish_batch(jobs, list(range(JOB_COUNT)))
    awaited = await healthy.publish(f"{topic}-awaited", 1, keep_outcome_ms="1h")
    await healthy.put_consumer(f"{topic}-awaited", "c")
    await asyncio.to_thread(plain[0].publish, stored, "plain 1")
    await clients[0].publish(stored, "async 1")
    for client in (plain[1], clients[1], clients[3]):  # A balancer's client knows a node by its earlier responses.
        await (asyncio.to_thread(client.topic, topic) if isinstance(client, Client) else client.topic(topic))

    def pull():
        while not (messages := plain[1].pull(topic, "plain", wait_ms=WAIT_MS)):
            pass
        return messages[0].message

    async def pull_topics():
        while not (messages := await clients[1].pull_topics([topic], "async", wait_ms=WAIT_MS)):
            pass
        return messages[0].message

    def follow():
        with closing(plain[2].events(topic, "plain-stream")) as events:
            return next(events).message

    async def follow_async():
        async with aclosing(clients[2].events(topic, "async-stream")) as events:
            return (await anext(events)).message

    async def wait():
        return (await clients[3].wait(f"{topic}-awaited", awaited.id, timeout_s=ENDLESS_S)).result

    async def handle(job):
        runs[job.message] += 1
        await is_paused.wait()

    async def all_wait():
        return len(runs) == JOB_COUNT // 2 and len(list(await healthy.consumers(topic))) == 5

    worker = clients[4].worker(jobs, "c", concurrency=JOB_COUNT // 2, lease_ms=30_000)
    worker.handler(handle)
    command = "node", "--input-type=module", "-e", TYPESCRIPT, json.dumps([url, topic])
    script = await stack.enter_async_context(running(*command))
    assert await script.stdout.readline() == b"ready\n"
    waits = asyncio.gather(asyncio.to_thread(pull), pull_topics(), asyncio.to_thread(follow), follow_async(), wait())
    working = asyncio.create_task(worker.run())
    stack.callback(working.cancel)
    stack.callback(waits.cancel)
    await until("all clients wait at the leader", all_wait)

    leader.pause()
    stack.callback(leader.resume)
    service.ports += [node.http_port for node in others]  # The balancer has not dropped the leader yet.
    is_paused.set()
    script.send_signal(signal.SIGUSR2)
    await asyncio.gather(asyncio.to_thread(plain[0].publish, stored, "plain 2"), clients[0].publish(stored, "async 2"))
    await healthy.publish(topic, "news")
    (job,) = await healthy.pull(f"{topic}-awaited", "c")
    await job.ack("news")
    assert await waits == ["news"] * 5
    assert (await script.stdout.read(), await script.wait()) == (b"news\n", 0)

    async def all_are_done():
        consumer = await healthy.consumer(jobs, "c")
        return not consumer.lag_count + consumer.in_flight + consumer.returned

    await until("all jobs are settled", all_are_done)
    worker.stop()
    await working
    assert runs == Counter(range(JOB_COUNT))
    messages = [each.message for each in (await healthy.replay(stored, count=100)).messages]
    assert sorted(messages) == [f"{kind} {number}" for kind in ("async", "plain", "ts") for number in (1, 2)]
