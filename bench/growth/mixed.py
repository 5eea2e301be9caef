"""A load of all kinds at once.

What lives here: publishers, batches, workers with leases, consumers, delayed and idempotent messages, scrapes.
Rules: every kind goes on until the time is over, whatever it is answered; what was acknowledged is counted.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from itertools import count

from bench.growth.rig import Rig
from tests.cluster.processes import Node

MESSAGE = "x" * 256
PUBLISHERS, BATCHERS, WORKERS, CONSUMERS = 24, 2, 12, 4
PAUSE_S = 0.04


class Mixed:
    """The load on one cluster."""

    def __init__(self, rig: Rig, leader: Node, batching: Node, pause_s: float = PAUSE_S) -> None:
        self._pause_s = pause_s
        self._rig = rig
        self._leader = leader.url
        self._batching = batching.url
        self._numbers = count()
        self._done: Counter[str] = Counter()

    async def prepare(self) -> None:
        """The topics, with what keeps them small."""
        kept = {"retention": {"bytes": 64 << 20, "acked": True}, "leaseMs": 1000}
        await self._rig.must("PUT", f"{self._leader}/v1/topics/mixed", json=kept)
        await self._rig.must("PUT", f"{self._leader}/v1/topics/batched", json={"retention": {"bytes": 64 << 20}})

    async def run(self, seconds: float) -> str:
        """All at once; what was done a second."""
        until = time.monotonic() + seconds
        kinds: list[tuple[int, Callable[[int], Awaitable[None]]]] = [
            (PUBLISHERS, self._publish),
            (BATCHERS, self._batch),
            (WORKERS, self._work),
            (CONSUMERS, self._consume),
            (1, self._delay),
            (1, self._scrape),
        ]

        async def repeat(kind: Callable[[int], Awaitable[None]], number: int) -> None:
            while time.monotonic() < until:
                await kind(number)

        await asyncio.gather(*(repeat(kind, number) for many, kind in kinds for number in range(many)))
        return ", ".join(f"{amount / seconds:,.0f} {what}" for what, amount in sorted(self._done.items())) + " a second"

    async def _publish(self, number: int) -> None:
        headers = {"Idempotency-Key": f"k{next(self._numbers)}"} if number % 6 == 0 else {}
        url = f"{self._leader}/v1/topics/mixed/messages"
        status, _ = await self._rig.request("POST", url, json={"message": MESSAGE}, headers=headers)
        self._done["publishes"] += status in (200, 201)
        await asyncio.sleep(self._pause_s)

    async def _batch(self, _number: int) -> None:
        url = f"{self._batching}/v1/topics/batched/messages:batch"
        status, _ = await self._rig.request("POST", url, json=[{"message": MESSAGE}] * 500)
        self._done["batch messages"] += 500 * (status == 200)
        await asyncio.sleep(self._pause_s)

    async def _work(self, number: int) -> None:
        """Pulls, and acknowledges, gives back, or forgets."""
        consumer = f"{self._leader}/v1/topics/mixed/consumers/w{number % 3}"
        _, answer = await self._rig.request("POST", f"{consumer}/pull", json={"max": 10, "waitMs": 500})
        names = [message["lease"]["id"] for message in answer["deliveries"]] if answer else []
        turn = next(self._numbers) % 10
        if names and turn:
            body = {"nack": [{"id": name, "delayMs": 50} for name in names]} if turn == 1 else {"ack": names}
            await self._rig.request("POST", f"{consumer}/ack", json=body)
        self._done["leased messages"] += len(names)
        await asyncio.sleep(self._pause_s)

    async def _consume(self, number: int) -> None:
        url = f"{self._batching}/topic/batched/consume?consumerID=c{number}&batch=200&waitMs=500"
        _, answer = await self._rig.request("GET", url)
        self._done["consumed messages"] += len(answer["messages"]) if answer else 0
        await asyncio.sleep(self._pause_s)

    async def _delay(self, _number: int) -> None:
        url = f"{self._leader}/v1/topics/mixed/messages"
        await self._rig.request("POST", url, json={"message": MESSAGE, "delayMs": 2000})
        await asyncio.sleep(self._pause_s)

    async def _scrape(self, _number: int) -> None:
        for node in self._rig.running():
            await self._rig.request("GET", f"{node.url}/metrics")
        await asyncio.sleep(2)
