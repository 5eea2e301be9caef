"""The publishers, consumers, readers and administrator of a run. Each client has one operation in progress at a time.

A request has definitely failed if it got 404, 429 or 503, or never reached a node. After any other error its outcome is
unknown. A publish with an idempotency key is retried at any node until it is acknowledged, and one without is never
retried. A consumer retries with the same attempt id until it gets its batch.
"""

import asyncio
import contextlib
import json
import random
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from itertools import count
from typing import Any

import aiohttp

from chaos.discovery import Credentials
from chaos.judge.history import Event, HistoryWriter, Kind

PAUSE_SECONDS = 0.01
RETRY_SECONDS = 0.1
TOPIC, JOBS, VOLATILE = "orders", "jobs", "volatile"
CONSUMER = "billing"
LEVELS = ("low", "high")
NOT_FOUND = 404
DEFINITE_FAILURES = frozenset((429, 503))
BATCH = 200
PUBLISHED_BATCH, KEYED_BATCH = 100, 5
"""The sizes of batches. Each message has its own result, so the history gives each its own client."""
BATCH_PAUSE_SECONDS = 0.1
"""This limits two batch publishers to about 1,000 messages a second, so that a run of hours can still be judged."""
PAGE = 1000
TOPIC_SETTINGS = {
    "workQueue": False,
    "partitions": 1,
    "levels": LEVELS,
    "scheduler": {"policy": "strict"},
    "fairness": "none",
    "retention": {"ms": 14 * 24 * 3600 * 1000},
    "overflow": "drop-oldest",
    "dedupeWindowMs": 300_000,
    "keepOutcomeMs": 0,
    "maxInFlight": 1000,
    "maxInFlightPerKey": 0,
    "maxDeliveries": 20,
    "retry": {"minMs": 1000, "maxMs": 300_000, "factor": 2},
    "quotas": {},
    "autoCreateConsumers": True,
    "consumerStart": "earliest",
}
"""The judge assumes a plain log that keeps every message, whatever `topic_defaults` the nodes have."""


class Clients:
    """All clients of a run."""

    def __init__(
        self,
        urls: dict[str, str],
        writer: HistoryWriter,
        seed: int,
        *,
        services: dict[str, str] | None = None,
        prefix: str = "",
        pause_seconds: float = PAUSE_SECONDS,
    ) -> None:
        """`urls` are the members. `services` are other addresses that get requests too. `prefix` begins each topic."""
        self._nodes = list(urls)
        self.urls = urls | (services or {})
        self._names = list(self.urls)
        self.topic, self.jobs, self.volatile = prefix + TOPIC, prefix + JOBS, prefix + VOLATILE
        self.jobs_dead = f"{self.jobs}.dead"
        self._writer = writer
        self._pause_seconds = pause_seconds
        self._rng = random.Random(seed)  # noqa: S311
        self._numbers = count()
        self._clients = count()
        self._session: aiohttp.ClientSession | None = None
        self._open_attempts: list[int] = []
        """The attempt ids of requests with an unknown outcome, which may still take messages. As docs/reference/http.md
        asks, each is reused until a response has messages."""
        self._tasks: list[asyncio.Task[None]] = []
        self._members: dict[int, list[int]] = {}
        """Maps each batch publisher to the client numbers under which its messages are recorded."""
        self.is_over = asyncio.Event()
        self._is_free = asyncio.Event()
        self._is_free.set()
        self._busy_count = 0
        self.acknowledged: list[float] = []
        self.declares = False
        """Whether a deleted topic is declared again. Otherwise the next publish creates it."""

    def note(self, e: Kind, f: str, **fields: Any) -> None:
        self._writer.write(Event(time.monotonic_ns(), e, f, **fields))

    def open(self, credentials: Credentials | None = None) -> None:
        """Opens the HTTP session. An event loop must be running."""
        self._session = (credentials or Credentials()).session()
        # aiohttp repeats a GET, PUT or DELETE whose connection breaks. If the node has died, the repeat is refused, and
        # a request that took effect would be recorded as failed.
        self._session._retry_connection = False  # noqa: SLF001 (it has no public option)

    def start(self, *, publishers: int, keyed: int, batches: int, consumers: int, readers: int) -> None:
        """Starts the clients. There are two kinds of batch publisher and of reader, and each gets the full count."""
        self.note("info", "topic", topic=self.topic, mode="strict")
        for operation, number in (
            (self._publish_plainly, publishers), (self._publish_with_keys, keyed), (self._consume, consumers),
            (self._publish_batch, batches), (self._publish_keyed_batch, batches),
            (self._read, readers), (self._read_linearizably, readers), (self._administer, 1),
        ):  # fmt: skip
            self.start_clients(operation, number)

    def start_clients(self, operation: Callable[[int], Coroutine[Any, Any, bool]], number: int) -> None:
        """Starts `number` clients that repeat an operation, which returns whether it succeeded."""
        self._tasks += [asyncio.create_task(self._repeat(operation)) for _ in range(number)]

    def new_client(self) -> int:
        return next(self._clients)

    def new_value(self) -> int:
        """Returns a message that is unique in the run."""
        return next(self._numbers)

    async def finish(self, seconds: float) -> None:
        """Lets each client complete its operation, and stops it. Raises: TimeoutError, or what a client raised."""
        self.is_over.set()
        done, pending = await asyncio.wait(self._tasks, timeout=seconds)
        for task in done:
            task.result()
        if pending:
            raise TimeoutError(f"waited {seconds:.0f} s until the clients' last requests succeed")

    @contextlib.asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Waits for the operations in progress, and starts no new one during the block."""
        self._is_free.clear()
        try:
            while self._busy_count:
                await asyncio.sleep(PAUSE_SECONDS)
            yield
        finally:
            self._is_free.set()

    async def cancel(self) -> None:
        """Stops all clients at once."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def close(self) -> None:
        await self.cancel()
        if self._session is not None:
            await self._session.close()

    async def _repeat(self, operation: Callable[[int], Coroutine[Any, Any, bool]]) -> None:
        """Repeats the operation, with a longer pause after a failure."""
        client = next(self._clients)
        while not self.is_over.is_set():
            await self._is_free.wait()
            self._busy_count += 1
            try:
                succeeded = await operation(client)
            finally:
                self._busy_count -= 1
            await asyncio.sleep(self._pause_seconds if succeeded else RETRY_SECONDS)

    def any_node(self) -> str:
        return self._rng.choice(self._names)

    async def request(
        self, method: str, node: str, path: str, **arguments: Any
    ) -> tuple[Kind, dict[str, Any], dict[str, str]]:
        """Sends one request, and returns its outcome (`ok`, `fail` or `unknown`), its body and its headers."""
        assert self._session is not None
        try:
            async with self._session.request(method, self.urls[node] + path, **arguments) as response:
                body = json.loads(await response.read() or b"{}")
                if response.status < 300:  # noqa: PLR2004
                    return "ok", body, dict(response.headers)
                kind: Kind = (
                    "fail" if response.status in DEFINITE_FAILURES or response.status == NOT_FOUND else "unknown"
                )
                return kind, body, dict(response.headers)
        except aiohttp.ClientConnectorError as error:
            return "fail", {"detail": str(error)}, {}
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            return "unknown", {"detail": str(error)}, {}

    async def publish(self, client: int, level: int, topic: str, node: str = "") -> tuple[Kind, int]:
        """Publishes a new message without retries, to this node or any. Returns the outcome, and the index or -1."""
        return await self._publish(client, next(self._numbers), level, topic, keyed=False, node=node)

    async def _publish(
        self, client: int, v: int, level: int, topic: str, *, keyed: bool, node: str = ""
    ) -> tuple[Kind, int]:
        node = node or self.any_node()
        headers = {"Idempotency-Key": f"k{v}"} if keyed else {}
        self.note("invoke", "publish", p=client, v=v, level=level, topic=topic, node=node, keyed=keyed)
        body = {"message": v, "priority": LEVELS[level]}
        kind, reply, _ = await self.request("POST", node, f"/topic/{topic}/publish", json=body, headers=headers)
        if kind == "ok":
            place = {"partition": reply["partitionID"], "offset": reply["offset"], "index": reply["index"]}
            self.note("ok", "publish", p=client, **place)
            self.acknowledged.append(time.monotonic())
            return kind, int(reply["index"])
        self.note(kind, "publish", p=client, detail=str(reply.get("detail", ""))[:100])
        return kind, -1

    async def _publish_plainly(self, client: int) -> bool:
        level = int(self._rng.random() < 1 / 3)
        kind, _ = await self.publish(client, level, self.topic)
        return kind == "ok"

    async def _publish_with_keys(self, client: int) -> bool:
        v, level = next(self._numbers), self._rng.randrange(2)
        while True:
            kind, _ = await self._publish(client, v, level, self.topic, keyed=True)
            # One acknowledged publish in five is sent again, to test deduplication.
            if (kind == "ok" and self._rng.random() > 0.2) or self.is_over.is_set():  # noqa: PLR2004
                return True
            await asyncio.sleep(PAUSE_SECONDS if kind == "ok" else RETRY_SECONDS)

    async def _publish_batch(self, client: int) -> bool:
        values = [next(self._numbers) for _ in range(PUBLISHED_BATCH)]
        succeeded = await self._publish_values(client, values, keyed=False)
        await asyncio.sleep(BATCH_PAUSE_SECONDS)
        return succeeded

    async def _publish_keyed_batch(self, client: int) -> bool:
        values = [next(self._numbers) for _ in range(KEYED_BATCH)]
        while True:
            succeeded = await self._publish_values(client, values, keyed=True)
            if (succeeded and self._rng.random() > 0.2) or self.is_over.is_set():  # noqa: PLR2004
                return True
            await asyncio.sleep(PAUSE_SECONDS if succeeded else RETRY_SECONDS)

    async def _publish_values(self, client: int, values: list[int], *, keyed: bool) -> bool:
        """Publishes one batch, and returns whether all of its messages were acknowledged."""
        node = self.any_node()
        members = self._members.setdefault(client, [next(self._clients) for _ in values])
        headers = {"Prefer": "handling=lenient"} | ({"Idempotency-Key": f"b{values[0]}"} if keyed else {})
        for p, v in zip(members, values, strict=True):
            self.note("invoke", "publish", p=p, v=v, level=v % 2, topic=self.topic, node=node, keyed=keyed)
        body = [{"message": v, "priority": LEVELS[v % 2]} for v in values]
        path = f"/v1/topics/{self.topic}/messages:batch"
        kind, reply, _ = await self.request("POST", node, path, json=body, headers=headers)
        results = reply["results"] if kind == "ok" else [reply] * len(values)
        for p, result in zip(members, results, strict=True):
            if "offset" in result:
                place = {"partition": result["partitionID"], "offset": result["offset"], "index": result["index"]}
                self.note("ok", "publish", p=p, **place)
                self.acknowledged.append(time.monotonic())
            else:
                outcome = kind if kind != "ok" else "fail" if result.get("status") in DEFINITE_FAILURES else "unknown"
                self.note(outcome, "publish", p=p, detail=str(result.get("detail", ""))[:100])
        return all("offset" in result for result in results)

    async def _consume(self, client: int) -> bool:
        await self.consume_batch(client)
        return True

    async def consume_batch(self, client: int) -> int:
        """Consumes one batch, retrying until it succeeds, and returns its size."""
        is_open = bool(self._open_attempts)
        attempt = self._open_attempts.pop(0) if is_open else self._rng.getrandbits(48)
        while True:
            node = self.any_node()
            self.note("invoke", "consume", p=client, topic=self.topic, consumer=CONSUMER, node=node, attempt=attempt)
            query = {"consumerID": CONSUMER, "batch": str(BATCH), "attempt": str(attempt)}
            kind, reply, _ = await self.request("GET", node, f"/topic/{self.topic}/consume", params=query)
            if kind == "ok":
                rows = [
                    [m["partitionID"], m["offset"], m["message"], LEVELS.index(m["priority"]), m["deliveryCount"]]
                    for m in reply["messages"]
                ]
                self.note("ok", "consume", p=client, rows=rows)
                if is_open and not rows:
                    self._open_attempts.append(attempt)
                return len(rows)
            is_open = True
            self.note("unknown", "consume", p=client, detail=str(reply.get("detail", ""))[:100])
            await asyncio.sleep(RETRY_SECONDS)

    async def _read(self, client: int) -> bool:
        """Reads in a session: each request, to any node, demands at least the index of the previous response."""
        index = 0
        for _ in range(20):
            node = self.any_node()
            self.note("invoke", "read", p=client, topic=self.topic, node=node, mode="session", minimum=index)
            headers = {"FalconQ-Min-Index": str(index)}
            kind, reply, received = await self.request("GET", node, f"/topics/{self.topic}/partitions", headers=headers)
            if kind == "ok":
                index = int(received["FalconQ-Index"])
                rows = [[partition["id"], partition["nextOffset"]] for partition in reply["partitions"]]
                self.note("ok", "read", p=client, index=index, rows=rows)
            else:
                self.note(kind, "read", p=client)
            await asyncio.sleep(0.05 if kind == "ok" else RETRY_SECONDS)
            if self.is_over.is_set():
                break
        return True

    async def _read_linearizably(self, client: int) -> bool:
        """Makes a read that must show everything that was acknowledged before it began."""
        node = self.any_node()
        self.note("invoke", "read", p=client, topic=self.topic, node=node, mode="linearizable")
        path = f"/topics/{self.topic}/partitions?consistency=linearizable"
        kind, reply, received = await self.request("GET", node, path)
        if kind == "ok":
            rows = [[partition["id"], partition["nextOffset"]] for partition in reply["partitions"]]
            self.note("ok", "read", p=client, index=int(received["FalconQ-Index"]), rows=rows)
        else:
            self.note(kind, "read", p=client)
        await asyncio.sleep(0.05)
        return kind == "ok"

    async def _administer(self, client: int) -> bool:
        """Fills, deletes and recreates a topic, and then reads it. No old message may reappear."""
        topic, index = self.volatile, 0
        for _ in range(3 if await self._declare(topic) else 0):
            _, applied = await self.publish(client, 0, topic)
            index = max(index, applied)
        node = self.any_node()
        self.note("invoke", "delete", p=client, topic=topic, node=node)
        kind, _, received = await self.request("DELETE", node, f"/v1/topics/{topic}")
        self.note(kind, "delete", p=client)
        if kind != "ok":
            return False
        if await self._declare(topic):
            await self.publish(client, 0, topic)
        node = self.any_node()
        self.note("invoke", "read", p=client, topic=topic, node=node, mode="local")
        headers = {"FalconQ-Min-Index": received["FalconQ-Index"]}
        path = f"/topic/{topic}/peek?offset=0&batch={PAGE}"
        kind, reply, received = await self.request("GET", node, path, headers=headers)
        rows = [[m["partitionID"], m["offset"], m["message"]] for m in reply["messages"]] if kind == "ok" else None
        self.note(kind, "read", p=client, rows=rows, index=int(received.get("FalconQ-Index", -1)))
        await asyncio.sleep(0.2)
        return True

    async def _declare(self, topic: str) -> bool:
        """Returns whether a publish will find or create the topic with the judge's settings."""
        if not self.declares:
            return True
        kind, _, _ = await self.request("PUT", self.any_node(), f"/v1/topics/{topic}", json=TOPIC_SETTINGS)
        return kind == "ok"

    async def drain(self) -> None:
        """Consumes until no message is left."""
        client = next(self._clients)
        while await self.consume_batch(client):
            pass
        for _ in range(len(self._open_attempts)):
            await self.consume_batch(client)
        self.note("info", "drained", topic=self.topic, consumer=CONSUMER)

    async def record_stored(self, nodes: Sequence[str]) -> None:
        """Records the messages that each of these nodes stores."""
        for node in nodes:
            for topic in (self.topic, self.jobs, self.jobs_dead, self.volatile):
                await self._record_topic(node, topic)

    async def _record_topic(self, node: str, topic: str) -> None:
        offset = 0
        pages: list[list[list[int]]] = []
        while True:
            kind, reply, _ = await self.request("GET", node, f"/topic/{topic}/peek?offset={offset}&batch={PAGE}")
            if kind != "ok":
                if reply.get("status") == NOT_FOUND:
                    return
                await asyncio.sleep(RETRY_SECONDS)
                continue
            pages.append([[m["offset"], m["message"], LEVELS.index(m["priority"])] for m in reply["messages"]])
            if not pages[-1]:
                break
            offset = reply["nextOffset"]
        # Pages are recorded only after the last one, because a partial listing would look like lost messages.
        for rows in pages:
            self.note("info", "stored", node=node, topic=topic, partition=0, rows=rows)

    async def view(self, node: str) -> dict[str, Any] | None:
        with contextlib.suppress(KeyError):
            kind, body, _ = await self.request("GET", node, "/v1/cluster", timeout=aiohttp.ClientTimeout(1))
            return body if kind == "ok" else None
        return None

    async def are_ready(self) -> bool:
        """Returns whether all members are ready."""
        return all(await asyncio.gather(*(self.is_ready(node) for node in self._nodes)))

    async def is_ready(self, node: str) -> bool:
        kind, _, _ = await self.request("GET", node, "/readyz", timeout=aiohttp.ClientTimeout(1))
        return kind == "ok"

    async def have_more_than(self, count: int) -> bool:
        """Returns whether more than `count` publishes were acknowledged."""
        return len(self.acknowledged) > count

    async def have_converged(self) -> bool:
        """Returns whether all members report the same applied index."""
        views = await asyncio.gather(*(self.view(node) for node in self._nodes))
        return None not in views and len({view["appliedIndex"] for view in views if view is not None}) == 1
