"""The loads of plain messages. They are counted with the nodes, so they do as little as they can."""

import asyncio
import json
import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import cycle, islice
from typing import Any, NamedTuple

from httptools import HttpResponseParser

from bench.cost.world import HOST
from bench.servers import BATCH, CONNECTIONS, texts
from bench.sqs import HEADERS as SQS_HEADERS
from falconq_cluster.client import AsyncClient

TEXTS = texts(CONNECTIONS)
JSON = {"Content-Type": "application/json"}
RECEIPT = re.compile(rb'"ReceiptHandle": ?("[^"]+")')


class Ports(NamedTuple):
    http: int
    sqs: int


class RefusedError(Exception):
    """A response has another status than 2xx."""


def head(method: str, target: str, headers: Mapping[str, str] = JSON) -> bytes:
    """Returns the beginning of a request, up to the value of its `Content-Length`."""
    lines = "".join(f"{name}: {value}\r\n" for name, value in {"Host": HOST, **headers}.items())
    return f"{method} {target} HTTP/1.1\r\n{lines}Content-Length: ".encode()


class Connection(asyncio.Protocol):
    """An HTTP connection with one request at a time."""

    @classmethod
    async def open(cls, port: int) -> Connection:
        return (await asyncio.get_running_loop().create_connection(cls, HOST, port))[1]

    def connection_made(self, transport: Any) -> None:
        self._transport, self._loop = transport, asyncio.get_running_loop()
        self._parts: list[bytes] = []
        self.on_body = self._parts.append
        self._parser = HttpResponseParser(self)

    def data_received(self, data: bytes) -> None:
        self._parser.feed_data(data)

    def on_message_complete(self) -> None:
        body, status = b"".join(self._parts), self._parser.get_status_code()
        self._parts.clear()
        if status < 300:
            self._response.set_result(body)
        else:
            self._response.set_exception(RefusedError(status, body))

    def send(self, request_head: bytes, body: bytes) -> asyncio.Future[bytes]:
        """Returns the body of the response. Raises: RefusedError."""
        self._response: asyncio.Future[bytes] = self._loop.create_future()
        self._transport.write(b"%b%d\r\n\r\n%b" % (request_head, len(body), body))
        return self._response

    async def call(self, method: str, target: str, body: object = None) -> Any:
        return json.loads(await self.send(head(method, target), b"" if body is None else json.dumps(body).encode()))

    @contextmanager
    def unread(self) -> Iterator[int]:
        """Leaves arriving bytes in the socket, and yields its descriptor."""
        self._transport.pause_reading()
        try:
            yield self._transport.get_extra_info("socket").fileno()
        finally:
            self._transport.resume_reading()

    def close(self) -> None:
        self._transport.close()


class Load(ABC):
    """Clients that share the messages of one topic evenly."""

    consumes = False
    consumer = "workers"
    settings: Mapping[str, object] = {}
    leaves_upkeep = False
    """The leader's later work on the messages counts too, until it has forgotten them."""
    interval_s = 0.0
    """The time from one message to the next, if the load is paced."""

    def __init__(self, ports: Ports, topic: str, client_count: int) -> None:
        self._ports, self._topic, self._client_count = ports, topic, client_count
        self._target = f"/v1/topics/{topic}"
        self._consumer_target = f"{self._target}/consumers/{self.consumer}"

    async def open(self) -> None:
        """Creates the topic, and connects the clients."""
        self._admin = await Connection.open(self._ports.http)
        await self._create()
        if self.consumes:
            await self._admin.call("PUT", self._consumer_target, {})
        self._clients = [await self._connect() for _ in range(self._client_count)]

    async def prepare(self, count: int) -> None:
        """Publishes the messages that the next run consumes."""
        for first in range(0, count if self.consumes else 0, BATCH):
            await self._admin.send(self._batch_head(), self._backlog(min(BATCH, count - first)))

    async def run(self, count: int) -> None:
        await asyncio.gather(*(self._work(client, count // self._client_count) for client in self._clients))

    async def close(self, total_count: int) -> None:
        """Checks that the nodes have done all the work, because a path that does less would look cheaper."""
        [partition] = (await self._admin.call("GET", f"/topics/{self._topic}/partitions"))["partitions"]
        assert partition["nextOffset"] == total_count, partition
        if self.consumes:
            consumer = await self._admin.call("GET", self._consumer_target)
            assert sum(consumer["lag"].values()) == consumer["inFlight"] == 0, consumer
        for client in self._clients:
            await self._disconnect(client)
        self._admin.close()

    def _batch_head(self) -> bytes:
        return head("POST", f"{self._target}/messages:batch")

    def _backlog(self, count: int) -> bytes:
        return _batch(count)

    async def _create(self) -> None:
        await self._admin.call("PUT", self._target, self.settings)

    async def _connect(self) -> Any:
        return await Connection.open(self._ports.http)

    async def _disconnect(self, client: Any) -> None:
        client.close()

    @abstractmethod
    async def _work(self, client: Any, count: int) -> None:
        """Lets one client publish or consume this many messages."""


def _batch(count: int) -> bytes:
    return b"[%b]" % b",".join(islice(cycle(SINGLES), count))


def batch_with(fields: Iterable[Mapping[str, object]]) -> bytes:
    """Returns a batch with one message for each mapping of further fields."""
    return json.dumps([{"message": text, **each} for text, each in zip(cycle(TEXTS), fields)]).encode()


SINGLES = [json.dumps({"message": text}).encode() for text in TEXTS]
FULL_BATCH = _batch(BATCH)


class Singles(Load):
    async def _work(self, client: Connection, count: int) -> None:
        publish = head("POST", f"{self._target}/messages")
        for body in islice(cycle(SINGLES), count):
            await client.send(publish, body)


class Batches(Load):
    async def _work(self, client: Connection, count: int) -> None:
        for _ in range(count // BATCH):
            await client.send(self._batch_head(), FULL_BATCH)


class Pulls(Load):
    """Each pull acknowledges the messages of the one before."""

    consumes = True

    def __init__(self, ports: Ports, topic: str, client_count: int, *, size: int) -> None:
        super().__init__(ports, topic, client_count)
        self._size = size

    async def _work(self, client: Connection, count: int) -> None:
        pull, leases = head("POST", f"{self._consumer_target}/pull"), b"[]"
        for _ in range(count // self._size):
            body = await client.send(pull, b'{"max":%d,"ack":%b}' % (self._size, leases))
            start = body.index(b"[", body.rindex(b'"leases"'))
            leases = body[start : body.index(b"]", start) + 1]
        await client.send(head("POST", f"{self._consumer_target}/ack"), b'{"ack":%b}' % leases)


class SqsLoad(Load):
    """Its requests have the headers that boto3 sends."""

    consumer = "sqs"

    async def _create(self) -> None:
        self._heads = {
            action: head("POST", "/", SQS_HEADERS | {"X-Amz-Target": f"AmazonSQS.{action}"})
            for action in ("CreateQueue", "SendMessage", "ReceiveMessage", "DeleteMessage")
        }
        connection = await self._connect()
        created = await connection.send(self._heads["CreateQueue"], b'{"QueueName":"%b"}' % self._topic.encode())
        self._queue = b'"QueueUrl":"%b"' % json.loads(created)["QueueUrl"].encode()
        connection.close()

    async def _connect(self) -> Connection:
        return await Connection.open(self._ports.sqs)


class SqsSends(SqsLoad):
    async def _work(self, client: Connection, count: int) -> None:
        for text in islice(cycle(TEXTS), count):
            await client.send(self._heads["SendMessage"], b'{%b,"MessageBody":"%b"}' % (self._queue, text.encode()))


class SqsReceives(SqsLoad):
    consumes = True

    async def _work(self, client: Connection, count: int) -> None:
        for _ in range(count):
            [receipt] = RECEIPT.findall(await client.send(self._heads["ReceiveMessage"], b"{%b}" % self._queue))
            await client.send(self._heads["DeleteMessage"], b'{%b,"ReceiptHandle":%b}' % (self._queue, receipt))


class ClientLoad(Load):
    """The Python client for asyncio, whose instructions count with those of the nodes."""

    async def _connect(self) -> AsyncClient:
        return AsyncClient(f"http://{HOST}:{self._ports.http}")

    async def _disconnect(self, client: AsyncClient) -> None:
        await client.close()


class Producer(ClientLoad):
    async def _work(self, client: AsyncClient, count: int) -> None:
        async with client.producer(self._topic, on_delivery=lambda *_: None) as producer:
            for text in islice(cycle(TEXTS), count):
                await producer.publish(text)


class Worker(ClientLoad):
    consumes = True

    async def _work(self, client: AsyncClient, count: int) -> None:
        worker = client.worker(self._topic, self.consumer, concurrency=1_000)
        worker.handler(lambda job: job.message)
        assert await worker.drain() == count
