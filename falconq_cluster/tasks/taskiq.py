"""The broker for Taskiq: one topic with the consumer `taskiq`.

Rules:
- A task is pulled only when the worker asks for the next one.
- Troubles of the cluster are logged and outlived; a refusal ends the worker.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Sequence
from functools import partial
from pathlib import Path

from taskiq import AckableMessage, AsyncBroker, BrokerMessage

from falconq_cluster.client import AsyncClient, Client, Message, ProblemError, RejectMessage, UnknownOutcome
from falconq_cluster.client.workers.async_worker import PAUSE_S, WAIT_MS, lease_of
from falconq_cluster.tasks.leases import Leases, Place
from falconq_cluster.tasks.queues import LEASE_MS, ensure_queue, message_of, task_of

log = logging.getLogger(__name__)

CONSUMER = "taskiq"


class TaskiqBroker(AsyncBroker):
    """`urls`, `token` and `ca_file` are those of `Client`."""

    def __init__(
        self,
        urls: str | Sequence[str],
        *,
        topic: str = "taskiq",
        token: str | Path | None = None,
        ca_file: str | None = None,
        lease_ms: int = LEASE_MS,
    ) -> None:
        super().__init__()
        self._place = Place(topic, CONSUMER)
        self._client = AsyncClient(urls, token=token, ca_file=ca_file)
        # A thread extends leases, so a task that blocks the loop keeps its own.
        self._plain_client = Client(urls, token=token, ca_file=ca_file)
        self._leases = Leases(self._plain_client, lease_ms)

    async def startup(self) -> None:
        await asyncio.to_thread(ensure_queue, self._plain_client, self._place)
        await super().startup()

    async def shutdown(self) -> None:
        await super().shutdown()
        await asyncio.to_thread(self._leases.close, self._leases.lease_ms / 1000)
        self._plain_client.close()
        await self._client.close()

    async def kick(self, message: BrokerMessage) -> None:
        """Returns when the task is on the disks of a majority. Raises: ProblemError."""
        await self._client.publish(
            self._place.topic,
            message_of(message.message),
            priority=int(message.labels.get("priority", 0)),
            delay_ms=int(float(message.labels.get("delay", 0)) * 1000) or None,
        )

    async def listen(self) -> AsyncGenerator[AckableMessage, None]:
        while True:
            for pulled in await self._pull():
                self._leases.hold(lease_of(pulled), self._place)
                done = partial(self._leases.done, lease_of(pulled))
                try:
                    task = task_of(pulled.message)
                except ValueError as error:
                    done(RejectMessage(str(error)))
                else:
                    yield AckableMessage(data=task, ack=done)

    async def _pull(self) -> Sequence[Message]:
        try:
            return await self._client.pull(*self._place, wait_ms=WAIT_MS, lease_ms=self._leases.lease_ms)
        except ProblemError as error:
            if not (error.code.is_retryable or isinstance(error, UnknownOutcome)):
                raise
            log.warning("pulling from %s failed and goes on: %s", self._place.topic, error)
            await asyncio.sleep(PAUSE_S)
            return []
