"""Sends the requests for the leases of a child that is frozen or dead, with that child's addresses and token."""

import asyncio
import logging
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import msgspec

from falconq_cluster.client import Extend, ProblemError, Progress
from falconq_cluster.client.calls.pulls import LEASES_MAX, pull
from falconq_cluster.client.calls.settlements import settle, settle_groups
from falconq_cluster.client.connections.async_transport import AsyncTransport
from falconq_cluster.client.connections.credentials import Credentials
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.connections.nodes import Nodes
from falconq_cluster.client.workers.leasing.leases import TIMEOUT_S_MIN
from falconq_cluster.client.workers.leasing.outcomes import Outcomes, Released
from falconq_cluster.supervisor.shared import PULLING, Entry, Queue

log = logging.getLogger("falconq.supervisor")


class StandIn:
    """Extends and settles the leases of one topic on behalf of a child.

    A failed request is only logged. Its leases then expire, as they would without a supervisor.
    """

    def __init__(self, queue: Queue) -> None:
        self._queue, access = queue, queue.access
        nodes = Nodes(access.urls, now=time.monotonic, chance=random.SystemRandom().random)
        token = Path(access.token_file) if access.token_file else access.token
        self._transport = AsyncTransport(nodes, Credentials(token, access.ca_file), direct=access.is_direct)
        self._timeout_s = max(queue.lease_ms / 1000 / 2, TIMEOUT_S_MIN)

    async def extend(self, entries: Sequence[Entry]) -> None:
        """Extends the entries that are leases. For those that are unfinished pulls, releases the jobs they leased."""
        queue = self._queue
        leases = [Extend(each.id, queue.lease_ms) for each in entries if each.state != PULLING]
        for start in range(0, len(leases), LEASES_MAX):
            await self._ask(settle(queue.topic, queue.consumer, extend=leases[start : start + LEASES_MAX]))
        await self.settle([each for each in entries if each.state == PULLING], {})

    async def settle(self, entries: Sequence[Entry], outcomes: Mapping[str, BaseException | None]) -> None:
        """Sends each leased job's last progress, and then settles the job with its outcome in `outcomes`.

        Jobs without an outcome are released, and so are the jobs that the child's unfinished pulls have leased.
        """
        progress = [Progress(each.id, msgspec.Raw(each.progress)) for each in entries if each.progress]
        for start in range(0, len(progress), LEASES_MAX):
            call = settle(self._queue.topic, self._queue.consumer, progress=progress[start : start + LEASES_MAX])
            try:
                await self._transport.ask(call, self._timeout_s / 2)
            except (ProblemError, ValueError) as error:
                log.warning("The last progress of jobs of topic %s is not stored: %s", self._queue.topic, error)
                break
        leases, pulls = Outcomes(), Outcomes()
        for each in entries:
            if each.state != PULLING:
                leases.add(each.id, outcomes.get(each.id, Released()))
        await self._send(leases)
        for each in entries:
            if each.state == PULLING:
                pulls.release += await self._leases_of(each)
        await self._send(pulls)

    async def _leases_of(self, sent: Entry) -> list[str]:
        """Returns the lease ids of a pull whose response the child has not read, by repeating it with the same id."""
        queue = self._queue
        call = pull(queue.topic, queue.consumer, count=int(sent.detail), lease_ms=queue.lease_ms)
        headers = {**call.headers, **queue.header, "Pull-Id": sent.id, **(call.retry_headers or {})}
        return [each.lease.id for each in await self._ask(replace(call, headers=headers)) or () if each.lease]

    async def _send(self, outcomes: Outcomes) -> None:
        while part := outcomes.take():
            await self._ask(settle_groups(self._queue.topic, self._queue.consumer, part.groups))

    async def _ask[T](self, call: Call[T]) -> T | None:
        try:
            return await self._transport.ask(call, self._timeout_s)
        except (ProblemError, ValueError) as error:
            log.warning("Leases of topic %s may expire, because a request has failed: %s", self._queue.topic, error)
            return None


async def for_each_queue(
    queues: Sequence[Queue], entries: Iterable[Entry], act: Callable[[StandIn, list[Entry]], Awaitable[None]]
) -> None:
    """Calls `act` with the entries of each queue, side by side, so that a shard that is down delays no other."""
    groups: dict[int, list[Entry]] = {}
    for each in entries:
        groups.setdefault(each.queue, []).append(each)

    async def stand_in(queue: Queue, group: list[Entry]) -> None:
        made = StandIn(queue)
        try:
            await act(made, group)
        finally:
            await made._transport.close()  # noqa: SLF001

    await asyncio.gather(
        *(stand_in(queues[number], group) for number, group in groups.items() if queues[number].access.urls)
    )
