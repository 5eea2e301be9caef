"""Workers that lease and settle messages on real nodes."""

from dataclasses import dataclass
from datetime import datetime
from typing import Any

from tests.cluster.support.clients import Answer, Http
from tests.cluster.support.processes import Node

LEASE_MS = 1_500


class Troubled(Exception):
    """A node refused a request or does not know its outcome, as can happen when the leader is killed."""


@dataclass
class Queue:
    """One consumer of one topic, through any node."""

    http: Http
    consumer: str = "c"
    topic: str = "jobs"

    async def post(self, node: Node, action: str, body: dict[str, Any]) -> Answer:
        url = f"{node.url}/v1/topics/{self.topic}/consumers/{self.consumer}/{action}"
        return await self.http.call("POST", url, json=body, timeout=60)

    async def pull(self, node: Node, **wanted: Any) -> list[dict[str, Any]]:
        answer = await self.post(node, "pull", {"leaseMs": LEASE_MS} | wanted)
        if answer.status in {429, 503, 504}:
            raise Troubled(answer)
        assert answer.status in {200, 204}, answer
        return list(answer.body.get("deliveries", []))

    async def ack(self, node: Node, deliveries: list[dict[str, Any]]) -> int:
        answer = await self.post(node, "ack", {"ack": [delivery["lease"]["id"] for delivery in deliveries]})
        assert answer.status == 200, answer
        return int(answer.body["ok"])


def end_of(delivery: dict[str, Any]) -> float:
    return datetime.fromisoformat(delivery["lease"]["expiresAt"]).timestamp() * 1000


def given_at(delivery: dict[str, Any]) -> float:
    return end_of(delivery) - LEASE_MS
