"""The loads of jobs as applications send them: with keys, kept outcomes and steps."""

import asyncio
import itertools
import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from bench.cost.loads import JSON, SINGLES, TEXTS, ClientLoad, Connection, Load, Ports, Pulls, batch_with, head
from bench.servers import BATCH, CONNECTIONS
from falconq_cluster.client import AsyncClient, Job, JobUnknown, NewMessage
from falconq_cluster.client.errors import MessageNotFound

KEY_COUNT = STEP_COUNT = 100
KEEP_MS = 1000
"""Outcomes and idempotency keys are kept so briefly that the count can include their removal."""
KEPT_BATCH = batch_with([{"keepOutcomeMs": 86_400_000}] * BATCH)
_PULL_NUMBERS = itertools.count()


class KeptBatches(Load):
    async def _work(self, client: Connection, count: int) -> None:
        for _ in range(count // BATCH):
            await client.send(self._batch_head(), KEPT_BATCH)


class KeptPulls(Pulls):
    def _backlog(self, count: int) -> bytes:
        return batch_with([{"keepOutcomeMs": 86_400_000}] * count)


class FairPulls(Pulls):
    settings = {"fairness": "key"}  # noqa: RUF012

    def _backlog(self, count: int) -> bytes:
        return batch_with({"partitionKey": f"tenant-{number % KEY_COUNT}"} for number in range(count))


class UniqueBatches(Load):
    """If it `replaces`, the counted batch has the keys of the one that has warmed the nodes up."""

    def __init__(self, ports: Ports, topic: str, client_count: int, *, replaces: bool) -> None:
        super().__init__(ports, topic, client_count)
        self._first, self._replaces = 0, replaces

    async def prepare(self, count: int) -> None:
        numbers = range(self._first, self._first + count)
        self._body = batch_with({"uniqueKey": f"doc-{number}", "ifWaiting": "replace"} for number in numbers)
        self._first += 0 if self._replaces else count

    async def _work(self, client: Connection, _count: int) -> None:
        await client.send(self._batch_head(), self._body)


class IdleJobs(Load):
    """Each job finds a pull that waits for it on a work queue, and is acknowledged before the next is published.

    The pull has a `Pull-Id`, as those of the clients do.
    """

    settings = {"workQueue": True}  # noqa: RUF012
    consumes = leaves_upkeep = True
    interval_s = 0.05

    async def prepare(self, count: int) -> None:
        """The publishes are counted too."""

    async def _work(self, client: Connection, count: int) -> None:
        publish = head("POST", f"{self._target}/messages")
        ack = head("POST", f"{self._consumer_target}/ack")

        async def job(body: bytes) -> None:
            pull = head("POST", f"{self._consumer_target}/pull", {**JSON, "Pull-Id": f"{next(_PULL_NUMBERS):032}"})
            pulled = client.send(pull, b'{"max":10,"waitMs":20000}')
            await asyncio.sleep(self.interval_s / 5)
            await self._admin.send(publish, body)
            [lease] = json.loads(await pulled)["leases"]
            await client.send(ack, b'{"ack":["%b"]}' % lease.encode())

        loop = asyncio.get_running_loop()
        began = loop.time()
        for number, body in enumerate(SINGLES[:count], 1):
            await job(body)
            assert loop.time() < began + number * self.interval_s, "A job has taken longer than its interval."
            await asyncio.sleep(began + number * self.interval_s - loop.time())

    async def close(self, total_count: int) -> None:
        assert (await self._admin.call("GET", self._target))["stored"]["messages"] == 0
        await super().close(total_count)


class RealJobs(ClientLoad):
    """Many requests of an application publish one job each, and then a worker stores their results.

    The client gives each publish an idempotency key.
    """

    settings = {"fairness": "key", "workQueue": True, "dedupeWindowMs": KEEP_MS}  # noqa: RUF012
    consumes = leaves_upkeep = True

    async def prepare(self, count: int) -> None:
        """The publishes are counted too."""

    async def _work(self, client: AsyncClient, count: int) -> None:
        async def publish(numbers: Iterator[int]) -> None:
            for number in numbers:
                text, key = TEXTS[number % len(TEXTS)], f"tenant-{number % KEY_COUNT}"
                self._last = await client.publish(self._topic, text, partition_key=key, keep_outcome_ms=KEEP_MS)

        numbers = iter(range(count))
        await asyncio.gather(*(publish(numbers) for _ in range(CONNECTIONS)))
        await self._drain(client, count)

    async def _drain(self, client: AsyncClient, count: int) -> None:
        worker = client.worker(self._topic, self.consumer, concurrency=CONNECTIONS)
        worker.handler(self._handle)
        assert await worker.drain() == count

    async def _handle(self, job: Job) -> Any:
        return f"https://files.example/{job.id}.csv"

    async def close(self, total_count: int) -> None:
        with suppress(MessageNotFound, JobUnknown):
            raise AssertionError(await self._clients[0].job(self._topic, self._last.id))
        await super().close(total_count)


class Flows(RealJobs):
    """Each job forwards steps that store their results, and its client waits for all of them."""

    async def _work(self, client: AsyncClient, count: int) -> None:
        for _ in range(count // STEP_COUNT):
            self._last = await client.publish(self._topic, None, keep_outcome_ms=KEEP_MS)
            await self._drain(client, 1 + STEP_COUNT)
            assert len((await client.wait_for_steps(self._topic, self._last.id)).results) == STEP_COUNT

    async def _handle(self, job: Job) -> Any:
        if job.message is None:
            return job.forward(self._topic, [NewMessage(TEXTS[0])] * STEP_COUNT)
        return await super()._handle(job)

    async def close(self, total_count: int) -> None:
        await super().close(total_count + total_count // STEP_COUNT)
