"""A node that wakes from a short pause carries out the writes of clients that have stayed, and no others."""

import asyncio
import socket
import sys
from itertools import count
from pathlib import Path

import pytest
import pytest_asyncio

from tests.cluster.support import pausing_node
from tests.cluster.support.clients import Http
from tests.cluster.support.impatient import raw_request
from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.waiting import DEADLINE_SECONDS, until, wait_for

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.rule("P31"), pytest.mark.slow]
HOME = "shard-1"
PAUSE_SECONDS = 0.6
_numbers = count()


@pytest.fixture(scope="module")
def triggers(tmp_path_factory):
    return tmp_path_factory.mktemp("triggers")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shards(tmp_path_factory, triggers):
    async with Http() as http:
        with sharded(tmp_path_factory.mktemp("shards"), http, has_sqs=True, request_timeout_ms=600_000) as made:
            await made.form(1, 3)
            for node in (made.node(), made[HOME].running[0]):
                node.kill()
                node.wrapper = [sys.executable, pausing_node.__file__, str(triggers)]
                node.start()
            await made["shard-0"].wait_ready()
            yield made


async def done(shards, node, method, path, body=None):
    async def probe():
        answer = await shards.call(node, method, path, body)
        return answer if answer.status < 500 else None

    answer = await until(f"{method} {path} is served", probe)
    assert answer.status < 300, answer.body
    return answer


async def prepared(shards, role, step):
    """Returns the node to pause, a member of the home that keeps running, and a new queue there."""
    await shards[HOME].wait_ready()
    member, other, _ = shards[HOME].running
    topic = f"q{next(_numbers)}-{step}"
    await done(shards, shards.node(), "PUT", f"/v1/families/{topic}", {"shard": HOME})
    await done(shards, shards.node(), "PUT", f"/v1/topics/{topic}/sqs-queue", {})
    leader = member if role == "leader" else other
    await done(shards, other, "POST", f"/v1/cluster/leader?shard={HOME}", {"to": leader.name})
    return shards.node() if role == "relay" else member, other, topic


def send(node, kind, topic):
    """Returns the connection on which a request was sent that makes the topic's consumer miss its messages."""
    path, port = f"/v1/topics/{topic}", node.http_port
    if kind == "sqs":
        port = int(node.settings["sqs_address"].rpartition(":")[2])
        request = raw_request("GET", f"/?Action=PurgeQueue&QueueUrl={topic}")
    elif kind == "seek":
        request = raw_request("POST", f"{path}/consumers/sqs/seek", {"to": "latest"})
    else:
        request = raw_request("DELETE", path)
    connection = socket.create_connection(("127.0.0.1", port), DEADLINE_SECONDS)
    connection.sendall(request)
    return connection


def wait_until_paused(node):
    wait_for("the node has paused", lambda: "State:\tT" in Path(f"/proc/{node.process.pid}/status").read_text())


async def assert_keeps_a_later_message(shards, paused, other, topic):
    path = f"/v1/topics/{topic}"
    try:
        await asyncio.sleep(PAUSE_SECONDS)
        await done(shards, other, "POST", f"{path}/messages", {"message": "later"})
    finally:
        paused.resume()
    for _ in range(3):  # Whatever the woken node still proposes is applied before the last of these.
        await done(shards, paused, "POST", f"{path}/messages", {"message": "last"})
    pulled = await done(shards, other, "POST", f"{path}/consumers/sqs/pull", {})
    assert pulled.body["deliveries"][0]["message"] == "later"


@pytest.mark.parametrize(("role", "kind"), [("follower", "delete"), ("leader", "sqs"), ("relay", "seek")])
async def test_a_write_that_was_abandoned_unread_has_no_effect(shards, role, kind):
    node, other, topic = await prepared(shards, role, "unread")
    node.pause()
    wait_until_paused(node)
    send(node, kind, topic).close()
    await assert_keeps_a_later_message(shards, node, other, topic)


@pytest.mark.parametrize(
    ("role", "kind", "step"),
    [
        ("follower", "sqs", "proposing"),
        ("follower", "seek", "batching"),
        ("leader", "delete", "batching"),
        ("relay", "delete", "relaying"),
    ],
)
async def test_a_write_that_was_abandoned_in_progress_has_no_effect(shards, triggers, role, kind, step):
    node, other, topic = await prepared(shards, role, step)
    (triggers / topic).touch()
    with send(node, kind, topic):
        wait_until_paused(node)
    await assert_keeps_a_later_message(shards, node, other, topic)


async def test_a_write_that_the_relay_has_given_up_has_no_effect(shards, triggers):
    node, other, topic = await prepared(shards, "leader", "batching")

    async def is_in_use():
        await done(shards, other, "POST", f"/v1/cluster/leader?shard={HOME}", {"to": node.name})
        return (await done(shards, shards.node(), "GET", f"/v1/topics/{topic}")).headers["FalconQ-Node"] == node.name

    await until("the relay uses the node", is_in_use)
    (triggers / topic).touch()
    assert (await shards.call(shards.node(), "DELETE", f"/v1/topics/{topic}")).status == 504
    await assert_keeps_a_later_message(shards, node, other, topic)


async def test_a_client_that_has_stayed_is_served_and_so_is_a_later_one_that_closes_its_sending_side(shards):
    node, _, topic = await prepared(shards, "relay", "unread")
    node.pause()
    with send(node, "seek", topic) as stayed:
        await asyncio.sleep(PAUSE_SECONDS)
        node.resume()
        assert b" 200 " in stayed.recv(4096)
    await asyncio.sleep(0.05)  # The kernel times a request's arrival only to a few milliseconds.
    with send(node, "seek", topic) as later:
        later.shutdown(socket.SHUT_WR)
        assert b" 200 " in later.recv(4096)
