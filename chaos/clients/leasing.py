"""The queue workload: publishers of jobs, and workers that lease them.

A worker acks, nacks or rejects each delivery at random, or lets its lease expire. If a pull's response is lost, its
messages come back when their leases expire.
"""

import asyncio
import random
import time
from typing import Any

from chaos.clients.workloads import LEVELS, PAUSE_SECONDS, RETRY_SECONDS, Clients

WORKERS = "workers"
LEASE_MS = 2000
PULLED_MAX = 10
NACK_DELAY_MS_MAX = 200
ACK_SHARE, NACK_SHARE, REJECT_SHARE = 0.7, 0.15, 0.05
"""The probability of each outcome of a delivery. The remaining leases expire."""
QUIET_SECONDS = 2.5 * LEASE_MS / 1000


class Queue:
    """The publishers and workers of the topic of jobs."""

    def __init__(self, clients: Clients, seed: int) -> None:
        self._clients = clients
        self._rng = random.Random(seed)  # noqa: S311
        self._leases: dict[str, int] = {}
        """Maps each lease id to its number in the history."""

    def start(self, *, publishers: int, workers: int) -> None:
        """Starts the publishers and the workers."""
        self._clients.note("info", "topic", topic=self._clients.jobs, mode="strict", detail=self._clients.jobs_dead)
        self._clients.start_clients(self._produce, publishers)
        self._clients.start_clients(self._work, workers)

    async def drain(self) -> None:
        """Acks all remaining jobs, until none has arrived for longer than a lease lasts."""
        client = self._clients.new_client()
        last = time.monotonic()
        while time.monotonic() - last < QUIET_SECONDS:
            leases = await self._pull(client)
            if leases:
                await self._settle(client, {"acks": leases, "nacks": [], "rejects": []})
            if leases or leases is None:
                last = time.monotonic()
        self._clients.note("info", "drained", topic=self._clients.jobs, consumer=WORKERS)

    async def _produce(self, client: int) -> bool:
        kind, _ = await self._clients.publish(client, self._rng.randrange(2), self._clients.jobs)
        return kind == "ok"

    async def _work(self, client: int) -> bool:
        leases = await self._pull(client)
        actions: dict[str, list[str]] = {"acks": [], "nacks": [], "rejects": []}
        for lease in leases or ():
            drawn = self._rng.random()
            for name, share in (("acks", ACK_SHARE), ("nacks", NACK_SHARE), ("rejects", REJECT_SHARE)):
                drawn -= share
                if drawn < 0:
                    actions[name].append(lease)
                    break
        if any(actions.values()):
            return await self._settle(client, actions)
        await asyncio.sleep(PAUSE_SECONDS if leases else RETRY_SECONDS)
        return leases is not None

    async def _pull(self, client: int) -> list[str] | None:
        """Returns the ids of the new leases, or None if the pull failed."""
        node = self._clients.any_node()
        self._clients.note(
            "invoke", "pull", p=client, topic=self._clients.jobs, consumer=WORKERS, node=node, lease_ms=LEASE_MS
        )
        body = {"max": PULLED_MAX, "leaseMs": LEASE_MS, "waitMs": 100}
        path = f"/v1/topics/{self._clients.jobs}/consumers/{WORKERS}/pull"
        kind, reply, _ = await self._clients.request("POST", node, path, json=body)
        if kind != "ok":
            self._clients.note(kind, "pull", p=client, detail=str(reply.get("detail", ""))[:100])
            await asyncio.sleep(RETRY_SECONDS)
            return None
        rows, leases = [], []
        for delivery in reply.get("deliveries", ()):
            lease = delivery["lease"]["id"]
            leases.append(lease)
            place = [
                delivery["partitionID"],
                delivery["offset"],
                delivery["message"],
                LEVELS.index(delivery["priority"]),
            ]
            rows.append([*place, delivery["deliveryCount"], self._leases.setdefault(lease, len(self._leases))])
        self._clients.note("ok", "pull", p=client, rows=rows)
        return leases

    async def _settle(self, client: int, actions: dict[str, list[str]]) -> bool:
        node = self._clients.any_node()
        numbers = {name: [self._leases[lease] for lease in leases] for name, leases in actions.items()}
        self._clients.note("invoke", "ack", p=client, topic=self._clients.jobs, consumer=WORKERS, node=node, **numbers)
        body: dict[str, list[Any]] = {
            "ack": actions["acks"],
            "nack": [{"id": lease, "delayMs": self._rng.randrange(NACK_DELAY_MS_MAX)} for lease in actions["nacks"]],
            "reject": [{"id": lease, "reason": "drawn"} for lease in actions["rejects"]],
        }
        path = f"/v1/topics/{self._clients.jobs}/consumers/{WORKERS}/ack"
        kind, reply, _ = await self._clients.request("POST", node, path, json=body)
        if reply.get("code") == "lease_lost":
            # This error means that every lease of the request had ended, and its details list them all.
            kind, reply = "ok", reply["details"]
        lost = [self._leases[failed["id"]] for failed in reply["failed"]] if kind == "ok" else None
        self._clients.note(kind, "ack", p=client, lost=lost)
        return kind == "ok"
