"""A node that runs but is of no use sends its clients away, and a cluster that is slow everywhere goes on (P30, P31).

`make partitions` measures how long clients wait. These tests check what they are told.
"""

import asyncio
import json
import socket
from contextlib import AsyncExitStack, suppress

import pytest

from falconq_cluster.client import AsyncClient
from tests.cluster.support.operated_shards import invoke
from tests.cluster.support.sqs import open_endpoints, sqs_url
from tests.cluster.support.waiting import DEADLINE_SECONDS, stays, until

pytestmark = pytest.mark.rule("P30")

TOPIC = "/v1/topics/t"
CONSUMER = f"{TOPIC}/consumers/c"


async def started(make_cluster, **settings):
    cluster = make_cluster(**settings)
    open_endpoints(cluster)
    cluster.start()
    await cluster.wait_ready()
    return cluster


async def publish(cluster, node, message=1, **options):
    return await cluster.http.call("POST", f"{node.url}{TOPIC}/messages", json={"message": message, **options})


async def publish_until(cluster, node, what, is_true):
    async def probe():
        await publish(cluster, node, delayMs=3_600_000)
        return await is_true()

    await until(what, probe)


def is_turned_away(answer):
    return (answer.status, answer.body["code"], answer.headers.get("Connection")) == (503, "not_ready", "close")


async def assert_refuses_everything(cluster, node, lease="0" * 32):
    requests = [
        ("POST", f"{TOPIC}/messages", {"message": 1}),
        ("POST", f"{CONSUMER}/pull", {}),
        ("POST", "/v1/pull", {"topics": ["t"], "consumer": "c"}),
        ("POST", f"{CONSUMER}/ack", {"ack": [lease]}),
        ("DELETE", f"{TOPIC}/messages/5.0", None),
        ("POST", "/v1/cluster/members", {"id": "n4", "address": "127.0.0.1:1", "replaces": "n3"}),
        *(("GET", path, None) for path in (TOPIC, "/v1/topics", "/v1/cluster/overview", "/v1/cluster/consumers")),
    ]
    for method, path, body in requests:
        assert is_turned_away(await cluster.http.call(method, node.url + path, json=body)), path
    headers = {"X-Amz-Target": "AmazonSQS.ListQueues", "Content-Type": "application/x-amz-json-1.0"}
    async with cluster.http._session.post(sqs_url(node), data="{}", headers=headers) as response:
        assert (response.status, response.headers["Connection"]) == (503, "close")
    statuses = [
        (await cluster.http.get(node, path)).status for path in ("/readyz", "/livez", "/v1/cluster", "/metrics")
    ]
    assert statuses == [503, 200, 200, 200]


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_a_node_with_a_stuck_disk_ends_its_waits_and_refuses_every_route(make_cluster, sync_shim, role):
    cluster = await started(make_cluster, preload=sync_shim)
    await publish(cluster, await cluster.leader(), delayMs=3_600_000)
    sick = await cluster.leader() if role == "leader" else (await cluster.followers())[0]
    other = next(node for node in cluster.running if node is not sick)
    pull = asyncio.create_task(cluster.http.call("POST", f"{sick.url}{CONSUMER}/pull", json={"waitMs": 20_000}))

    async def is_waiting():
        assert not pull.done(), pull.result()
        return await cluster.metric(sick, "falconq_broker_waiting_polls") == 1

    await until("the pull waits", is_waiting)
    sick.hang_file.touch()
    try:
        async with AsyncClient(other.url, timeout_s=DEADLINE_SECONDS) as client:
            await client.publish("t", "job")
        assert is_turned_away(await pull)

        async def knows_of_faster_disks():  # Until then, it serves reads, because there may be no better node.
            return "much slower than those of the other" in str((await cluster.readiness(sick)).body)

        await until("it has compared its disk with the others", knows_of_faster_disks)
        await assert_refuses_everything(cluster, sick)

        async def blames_its_disk():
            return "check the disk" in str((await cluster.readiness(sick)).body)

        await stays("it blames its disk for longer than lag_ms_max", blames_its_disk, seconds=3)
        assert f"{sick.name} is not ready: " in (await invoke(["cluster", "status", "--url", sick.url], 0)).stdout
        async with AsyncClient([sick.url, other.url], timeout_s=DEADLINE_SECONDS) as client:
            assert [each.message for each in await client.pull("t", "c", wait_ms=10_000)] == ["job"]
    finally:
        sick.hang_file.unlink()
    await cluster.wait_ready()


async def test_a_member_under_repair_denies_no_topic_and_its_workers_settle_elsewhere(make_cluster):
    cluster = await started(make_cluster, is_proxied=True)
    sick, other = await cluster.followers()
    async with AsyncClient(other.url, timeout_s=DEADLINE_SECONDS) as client:
        job = await client.publish("t", "job", keep_outcome_ms=600_000)
        [held] = await client.pull("t", "c", lease_ms=600_000, wait_ms=10_000)
    await cluster.converge()
    assert await asyncio.to_thread(sick.terminate) == 0
    max(sick.store.glob("*.ldb"), key=lambda path: path.stat().st_size).unlink()
    cluster.proxies.isolate(sick.name)  # Its copy then takes as long as the test needs.
    sick.start()

    async def is_repairing():
        answer = await cluster.http.ask(sick, "/readyz")
        return answer is not None and "damaged" in str(answer.body)

    await until("it repairs its store", is_repairing)
    await assert_refuses_everything(cluster, sick, held.lease.id)
    async with AsyncClient([sick.url, other.url], timeout_s=DEADLINE_SECONDS) as client:
        assert (await client.settle("t", "c", ack=[held.lease.id])).ok == 1
        assert (await client.wait("t", job.id)).status == "acked"
    cluster.proxies.heal()
    await cluster.wait_ready()


async def test_a_node_without_a_majority_serves_reads_from_its_copy_but_denies_nothing_to_a_write(cluster, http):
    node, *others = cluster.running
    await publish(cluster, node)
    await cluster.converge()
    for other in others:
        other.kill()

    async def is_cut_off():
        return (await publish(cluster, node)).status == 503

    await until("it is cut off", is_cut_off)
    shown = await http.get(node, TOPIC)
    assert (shown.status, shown.headers["Connection"]) == (200, "close")
    for empty in ("consumers", "schedules", "dead-letters", "messages?from=offset:1"):
        assert (await http.get(node, f"{TOPIC}/{empty}")).status == 200, empty
    for path in ("/v1/topics/new", CONSUMER, f"{TOPIC}/schedules/s", "/topics/new/partitions"):
        assert (await http.get(node, path)).status == 404, path
    for path, body in (("consumers/c/pull", {}), ("consumers/c/ack", {"ack": ["0" * 32]}), ("purge", None)):
        assert (await http.call("POST", f"{node.url}/v1/topics/new/{path}", json=body)).body["code"] == "no_leader", (
            path
        )
    assert (await http.get(node, "/v1/topics/new?consistency=linearizable")).body["code"] == "no_leader"


@pytest.mark.rule("P7")
async def test_a_leader_with_a_slow_disk_hands_over_and_then_sends_its_clients_away(make_cluster, sync_shim):
    cluster = await started(make_cluster, preload=sync_shim)
    slow, (other, _) = await cluster.leader(), await cluster.followers()
    slow.hang_file.write_text("700")

    async def has_stepped_aside():
        return await cluster.leader() is not slow and not await cluster.is_ready(slow)

    await publish_until(cluster, other, "the leader has stepped aside", has_stepped_aside)
    assert is_turned_away(await publish(cluster, slow))
    slow.hang_file.unlink()
    await cluster.wait_ready()


@pytest.mark.rule("P7")
@pytest.mark.parametrize("count", [1, 3])
async def test_nodes_whose_syncs_all_take_a_second_keep_their_leader(make_cluster, sync_shim, count):
    cluster = await started(make_cluster, preload=sync_shim, count=count)
    leader = await cluster.leader()
    assert (await publish(cluster, leader)).status == 201
    term = (await cluster.view(leader))["term"]
    for node in cluster.running:
        node.hang_file.write_text("1000")
    assert [(await publish(cluster, node)).status for node in cluster.running * (3 // count)] == [201] * 3
    assert (await cluster.view(leader))["term"] == term


@pytest.mark.rule("P31")
async def test_a_node_that_wakes_from_a_long_pause_carries_out_no_request_that_has_waited(make_cluster, http):
    cluster = await started(make_cluster, count=1, request_timeout_ms=2000)
    [node] = cluster.running

    def request(topic):
        body = json.dumps({"message": 1})
        head = f"POST /v1/topics/{topic}/messages HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n"
        return f"{head}Content-Type: application/json\r\n\r\n{body}".encode()

    address = "127.0.0.1", node.http_port
    with socket.create_connection(address, DEADLINE_SECONDS) as kept:
        kept.sendall(request("before"))
        assert b" 201 " in kept.recv(4096)
        node.pause()
        kept.sendall(request("on-a-kept-connection"))
        with socket.create_connection(address, DEADLINE_SECONDS) as new:
            new.sendall(request("on-a-new-connection"))
            await asyncio.sleep(2.5)
            node.resume()
            for each in (kept, new):
                with suppress(ConnectionResetError):
                    assert each.recv(4096) == b""
    async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as client:
        await client.publish("after", 1)
    assert (await http.get(node, "/topics")).body["topics"] == ["after", "before"]
    assert "stale_connections_closed" in node.log.read_text()


@pytest.mark.rule("P31")
async def test_a_node_that_wakes_from_a_short_pause_leases_nothing_to_a_client_that_has_left(make_cluster, http):
    cluster = await started(make_cluster, count=1, request_timeout_ms=600_000)
    [node] = cluster.running
    head = f"POST {CONSUMER}/pull HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    pull = f"{head}Content-Length: 2\r\n\r\n{{}}".encode()
    with socket.create_connection(("127.0.0.1", node.http_port), DEADLINE_SECONDS) as left:
        left.sendall(pull)
        assert b" 204 " in left.recv(4096)
        await publish(cluster, node)
        node.pause()
        left.sendall(pull)
    node.resume()
    await publish(cluster, node, 2)  # Whatever the pull has proposed is applied before this.
    answer = await http.call("POST", f"{node.url}{CONSUMER}/pull", json={"max": 2})
    assert [each["message"] for each in answer.body["deliveries"]] == [1, 2]


async def test_the_probes_of_waiting_clients_leave_a_node_its_connections(make_cluster, http):
    cluster = await started(make_cluster, count=1, connections_max=40, client_probes_per_second=2)
    [node] = cluster.running
    await publish(cluster, node, delayMs=3_600_000)
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(AsyncClient(node.url)) for _ in range(24)]
        pulls = asyncio.gather(*(client.pull("t", "c", wait_ms=20_000) for client in clients))
        stack.callback(pulls.cancel)

        async def all_were_told():
            return all(client._transport.nodes.all[0].health.probe_every_s >= 10 for client in clients)

        await until("each client has probed", all_were_told)
        async with AsyncClient(node.url, timeout_s=DEADLINE_SECONDS) as client:
            await client.publish("other", 1)
        assert await cluster.metric(node, "falconq_http_open_connections") < 30


@pytest.mark.rule("P31")
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_a_wait_that_ends_while_its_node_is_paused_gets_the_job_that_came_meanwhile(make_cluster, role):
    cluster = await started(make_cluster)
    sick = await cluster.leader() if role == "leader" else (await cluster.followers())[0]
    other = next(node for node in cluster.running if node is not sick)
    await publish(cluster, other, delayMs=3_600_000)
    pull = asyncio.create_task(cluster.http.call("POST", f"{sick.url}{CONSUMER}/pull", json={"waitMs": 1500}))

    async def is_waiting():
        assert not pull.done(), pull.result()
        return await cluster.metric(sick, "falconq_broker_waiting_polls") == 1

    await until("the pull waits", is_waiting)
    sick.pause()
    try:
        async with AsyncClient(other.url, timeout_s=DEADLINE_SECONDS) as client:
            await client.publish("t", "job")
        await asyncio.sleep(1.6)
    finally:
        sick.resume()
    answer = await pull
    if answer.status == 503:  # A node that is far behind may also send its client away.
        assert is_turned_away(answer)
    else:
        assert [each["message"] for each in answer.body.get("deliveries", [])] == ["job"]
