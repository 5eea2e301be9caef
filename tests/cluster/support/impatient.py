"""Clients that disconnect before their response arrives."""

import asyncio
import json
import random
import socket
import struct
from contextlib import asynccontextmanager

from tests.cluster.support.waiting import until

_RESET = struct.pack("ii", 1, 0)


def raw_request(method, path, body=None):
    data = "" if body is None else json.dumps(body)
    lines = f"Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {len(data)}\r\n"
    return f"{method} {path} HTTP/1.1\r\n{lines}\r\n{data}".encode()


async def connections(node, count):
    """Returns the readers and writers of new connections to the node."""
    return [await asyncio.open_connection("127.0.0.1", node.http_port) for _ in range(count)]


def reset(writer):
    """Disconnects with a reset. After a plain close, the node would first try to respond."""
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
    writer.transport.abort()


@asynccontextmanager
async def impatient_clients(node, request, count, *, patience_s):
    """Runs clients that send the request again and again, and wait a random time up to `patience_s` for each."""

    async def keep_leaving():
        while True:
            _, writer = await asyncio.open_connection("127.0.0.1", node.http_port)
            try:
                writer.write(request)
                await asyncio.sleep(random.random() * patience_s)
            finally:
                reset(writer)

    async with asyncio.TaskGroup() as group:
        clients = [group.create_task(keep_leaving()) for _ in range(count)]
        yield
        for client in clients:
            client.cancel()


async def gauge(http, node, name):
    """Returns the value of a metric without labels."""
    text = (await http.call("GET", f"{node.url}/metrics")).body["text"]
    (line,) = [each for each in text.splitlines() if each.startswith(name)]
    return int(float(line.split()[-1]))


async def assert_abandoned_pull_takes_nothing(cluster, proxy_url):
    """Leaves a waiting pull at a proxy, whose node must learn of that. The cluster must allow waits of a minute."""
    node, path = cluster.running[0], "/v1/topics/abandoned"

    async def are_waiting(count):
        return sum([await cluster.metric(each, "falconq_broker_waiting_polls") for each in cluster.running]) == count

    _, writer = await asyncio.open_connection("127.0.0.1", int(proxy_url.rpartition(":")[2]))
    writer.write(raw_request("POST", f"{path}/consumers/c/pull", {"waitMs": 60_000}))
    await until("the pull waits", lambda: are_waiting(1))
    writer.close()
    await until("the pull has ended before its wait", lambda: are_waiting(0), timeout=45)
    await cluster.http.call("POST", f"{node.url}{path}/messages", json={"message": "job"})
    assert (await cluster.http.call("POST", f"{node.url}{path}/consumers/c/pull", json={})).status == 200
