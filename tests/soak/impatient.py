"""Clients that abandon their requests, and the check that this costs the nodes no memory.

A wave opens many connections to one node, sends a request on each at the same moment, and drops each at a random point.
The burst makes the node freeze the requests' objects, so that a cycle among them stays for good.

Faults restart the nodes too often for a slow leak to show. So after the load, waves run alone, and the memory of every
node must stay level.
"""

import asyncio
import json
import resource
import socket
import struct
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from tests.cluster.support.processes import Node
from tests.soak.bounds import Bound, growth_bound
from tests.soak.sqs import Sqs
from tests.soak.world import (
    CONFLICT,
    REQUEST_SECONDS,
    TOO_MANY,
    UNAVAILABLE,
    UNKNOWN,
    Actor,
    World,
    make_consumer,
    make_topic,
    required,
)

FAMILY = "impatient"
IDLE, BUSY, PARKED = (f"{FAMILY}.{name}" for name in ("idle", "busy", "parked"))
"""The first has no message, the second gets all writes, and the third has a job that never ends."""
WAIT_MS = 15_000
BURST_COUNT, BURST_COUNT_UNDER_LOAD = 1500, 200
"""The first is so many that each burst causes a collection, and with it a freeze."""
EACH_COUNT, EACH_COUNT_UNDER_LOAD = 20, 2
"""A wave has a burst of long polls, and this many requests of each other kind."""
HOLD_SECONDS = 0.5
PAUSE_SECONDS = 5.0
MEASURED_WAVES = 12
BURST = "burst of long polls"
RELAYED = "abandoned relayed request"
KINDS = (
    *("long poll", "pull", "pull from several topics", "consume", "event stream", "wait for a job", "publish", "batch"),
    *("ack", "forward", "linearizable read", "replay", "change of a consumer", "SQS send", "SQS receive"),
)
TOLERATED = (CONFLICT, TOO_MANY, UNAVAILABLE, UNKNOWN)
RESET = struct.pack("ii", 1, 0)
"""With this value of SO_LINGER, closing a socket resets its connection."""


class Request(NamedTuple):
    kind: str
    port: int
    data: bytes


def feature_of(kind: str) -> str:
    return f"abandoned {kind}"


class Impatient(Actor):
    """Sends waves of requests that it abandons, also to nodes that must relay them."""

    name, features = "impatient", (BURST, *map(feature_of, KINDS))

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._home = self._job_id = ""

    async def prepare(self) -> None:
        world = self.world
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # The usual 1,024 are less than a wave.
        for topic in (IDLE, BUSY, PARKED):
            await make_topic(
                world, topic, leaseMs=1000, maxDeliveries=0, retention={"messages": 1000}, overflow="drop-oldest"
            )
            await make_consumer(world, topic, "worker")
        self._sqs = Sqs(world, await world.create_token("publish", "consume", "manage"))
        required(await self._sqs.retry("CreateQueue", QueueName=FAMILY))
        body = {"message": 0, "keepOutcomeMs": 60_000}
        parked = required(await world.retry("POST", f"/v1/topics/{PARKED}/messages", "publish", json=body))
        self._job_id, self._home = parked.body["id"], parked.headers.get("FalconQ-Shard", "shard-0")

    async def step(self, task: int) -> None:
        await self._wave(self.world.rng.choice(self.world.nodes), BURST_COUNT_UNDER_LOAD, EACH_COUNT_UNDER_LOAD)
        await asyncio.sleep(PAUSE_SECONDS)

    async def measure(self) -> list[Bound]:
        """Sends each wave to the same node of the topics' shard, and to the same node of another one."""
        world = self.world
        entries = {node.settings["shard"] == self._home: node for node in world.nodes}
        sizes: list[list[int]] = [[] for _ in world.nodes]
        for _ in range(MEASURED_WAVES):
            for node in entries.values():
                async with asyncio.TaskGroup() as tasks:
                    wave = tasks.create_task(self._wave(node, BURST_COUNT, EACH_COUNT))
                    tasks.create_task(self._stay_patient(node, wave))
            for node, own in zip(world.nodes, sizes, strict=True):
                own.append(private_bytes(node))
        return [growth_bound(sizes)]

    async def _stay_patient(self, node: Node, wave: asyncio.Task[None]) -> None:
        """Publishes beside the wave and once after it. No fault runs, so each request must get some response."""
        is_last = False
        while not is_last:
            is_last = wave.done()
            path = f"/v1/topics/{BUSY}/messages"
            outcome = await self.world.request("POST", path, "publish", node=node, json={"message": 0})
            if not outcome.status:
                self.world.fail("an abandoned request affects no other", f"{node.data}: {outcome.body}")

    async def _wave(self, node: Node, burst_count: int, each_count: int) -> None:
        world = self.world
        path, body = f"/v1/topics/{BUSY}/consumers/worker/pull", {"max": 2 * each_count}
        pulled = await world.request("POST", path, "pull for a wave", json=body)
        leases = [each["lease"]["id"] for each in pulled.body["deliveries"]] if pulled.is_ok and pulled.body else []
        poll = self._native(node, "long poll", f"POST /v1/topics/{IDLE}/consumers/worker/pull", {"waitMs": WAIT_MS})
        requests = [poll] * burst_count
        for _ in range(each_count):
            requests += self._one_of_each(node, leases)
        world.rng.shuffle(requests)
        connections = await asyncio.gather(*(_connect(each.port) for each in requests))
        has_arrived = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            for request, connection in zip(requests, connections, strict=True):
                tasks.create_task(self._abandon(request, connection, has_arrived))
            # This pull queues behind the burst. A slow node would otherwise never hold the whole burst at once.
            await asyncio.sleep(0)
            await world.request(
                "POST", f"/v1/topics/{IDLE}/consumers/worker/pull", "pull for a wave", node=node, json={}
            )
            has_arrived.set()
        if all(connections):
            world.counts[BURST] += 1
            world.counts[RELAYED] += len(requests) * (node.settings["shard"] != self._home)

    def _one_of_each(self, node: Node, leases: list[str]) -> list[Request]:
        """Returns the requests besides long polls. Those that settle take their leases from the list."""
        busy, idle, message = f"/v1/topics/{BUSY}", f"/v1/topics/{IDLE}", {"message": 0}
        lines: list[tuple[str, str, Any]] = [
            ("pull", f"POST {busy}/consumers/worker/pull", {"max": 1}),
            ("pull from several topics", "POST /v1/pull", {"topics": [IDLE], "consumer": "worker", "waitMs": WAIT_MS}),
            ("consume", f"GET /topic/{IDLE}/consume?consumerID=reader&waitMs={WAIT_MS}", None),
            ("event stream", f"GET {idle}/consumers/listener/events", None),
            ("wait for a job", f"GET /v1/topics/{PARKED}/messages/{self._job_id}?waitMs={WAIT_MS}", None),
            ("publish", f"POST {busy}/messages", message),
            ("batch", f"POST {busy}/messages:batch", [message] * 3),
            ("linearizable read", f"GET {busy}?consistency=linearizable", None),
            ("replay", f"GET {busy}/messages", None),
            ("change of a consumer", f"PATCH {idle}/consumers/worker", {"leaseMs": 1000}),
        ]
        if leases:
            lines.append(("ack", f"POST {busy}/consumers/worker/ack", {"ack": [leases.pop()]}))
        if leases:
            forward = {"ack": [leases.pop()], "topic": BUSY, "messages": [message]}
            lines.append(("forward", f"POST {busy}/consumers/worker/forward", forward))
        return [
            *(self._native(node, *line) for line in lines),
            self._signed(node, "SQS send", "SendMessage", MessageBody="0"),
            self._signed(node, "SQS receive", "ReceiveMessage", WaitTimeSeconds=WAIT_MS // 1000),
        ]

    def _native(self, node: Node, kind: str, line: str, body: Any) -> Request:
        headers = {"Authorization": self.world.session.headers["Authorization"], "Content-Type": "application/json"}
        return _encoded(kind, node.http_port, line, headers, "" if body is None else json.dumps(body))

    def _signed(self, node: Node, kind: str, action: str, **parameters: Any) -> Request:
        url, headers, data = self._sqs.signed(node, action, QueueUrl=FAMILY, **parameters)
        return _encoded(kind, urlsplit(url).port or 0, "POST /", headers, data)

    async def _abandon(self, request: Request, connection: socket.socket | None, has_arrived: asyncio.Event) -> None:
        """Drops the connection within the request, just after it or during its wait, by a close or by a reset."""
        if connection is None:
            return
        world, rng = self.world, self.world.rng
        is_whole = rng.random() < 0.95
        with connection, suppress(OSError):
            connection.send(request.data if is_whole else request.data[: rng.randrange(1, len(request.data))])
            if rng.random() < 0.5:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
            is_patient = rng.random() < (0.9 if request.kind == "long poll" else 0.5)
            if is_patient:
                await has_arrived.wait()
            await asyncio.sleep(rng.uniform(0, HOLD_SECONDS if is_patient else 0.01))
            world.counts[feature_of(request.kind)] += is_whole
            # A request that the node refuses at once would prove nothing. Without a response, this raises.
            response = connection.recv(1000)
            tolerated = TOLERATED if is_whole else (*TOLERATED, HTTPStatus.REQUEST_TIMEOUT)
            if response and (status := int(response.split()[1])) >= 400 and status not in tolerated:
                world.fail("a valid request is not refused", f"{request.kind}: {response!r}")


def _encoded(kind: str, port: int, line: str, headers: dict[str, str], body: str) -> Request:
    fields = {"Host": f"127.0.0.1:{port}", **headers, "Content-Length": len(body)}
    head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
    return Request(kind, port, f"{line} HTTP/1.1\r\n{head}\r\n{body}".encode())


async def _connect(port: int) -> socket.socket | None:
    """Returns None if the node is down."""
    connection = socket.socket()
    connection.setblocking(False)
    try:
        async with asyncio.timeout(REQUEST_SECONDS):
            await asyncio.get_running_loop().sock_connect(connection, ("127.0.0.1", port))
    except OSError:
        connection.close()
        return None
    return connection


def private_bytes(node: Node) -> int:
    """Returns the node's resident memory without the store's mapped tables."""
    assert node.process is not None
    lines = Path(f"/proc/{node.process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon:")) * 1024
