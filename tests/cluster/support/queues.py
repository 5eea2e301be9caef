"""One topic of a node, used with single HTTP requests. Unlike a client, it repeats nothing that is refused."""

from dataclasses import dataclass, field
from typing import Any

from tests.cluster.support.clients import Answer, Http
from tests.cluster.support.waiting import until

USE_RESERVE = {"Use-Reserve": "true"}
PUBLISHES_MAX = 2000
"""No test needs this many requests to fill a topic."""


@dataclass(frozen=True)
class Queue:
    http: Http
    url: str
    name: str
    headers: dict[str, str] = field(default_factory=dict)

    def beside(self, name: str) -> Queue:
        return Queue(self.http, self.url, name, self.headers)

    async def send(self, method: str, path: str = "", body: object = None, headers: Any = None) -> Answer:
        url = f"{self.url}/v1/topics/{self.name}{path}"
        return await self.http.call(method, url, json=body, headers=self.headers | (headers or {}))

    async def call(self, method: str, path: str = "", body: object = None) -> dict[str, Any]:
        """Sends a request that must succeed."""
        answer = await self.send(method, path, body)
        assert answer.status < 300, answer
        return answer.body

    async def put(self, **settings: object) -> dict[str, Any]:
        return await self.call("PUT", "", settings)

    async def stored(self) -> dict[str, Any]:
        return (await self.call("GET"))["stored"]

    async def until_stored(self, **wanted: int) -> None:
        async def probe() -> bool:
            stored = await self.stored()
            return all(stored.get(name, 0) == count for name, count in wanted.items())

        await until(f"{self.name} stores {wanted}", probe)

    async def publish(self, *messages: object, **options: object) -> list[str]:
        """Publishes the messages in one batch, and returns their ids."""
        body = await self.call("POST", "/messages:batch", [{"message": each} | options for each in messages])
        return [each["id"] for each in body["results"]]

    async def fill(self, message: object, *, headers: Any = None, **options: object) -> tuple[int, str]:
        """Publishes until that is refused. Returns how many messages were accepted, and the code of the refusal."""
        for count in range(PUBLISHES_MAX):
            answer = await self.send("POST", "/messages", {"message": message} | options, headers)
            if answer.status >= 300:
                assert answer.status == 429, answer
                return count, answer.body["code"]
        raise AssertionError(f"{self.name} has no limit")

    async def pull(self, count: int = 1, consumer: str = "c", wait_ms: int = 0) -> list[dict[str, Any]]:
        body = await self.call("POST", f"/consumers/{consumer}/pull", {"max": count, "waitMs": wait_ms})
        return body.get("deliveries", [])

    async def settle(self, consumer: str = "c", **lists: object) -> None:
        assert not (await self.call("POST", f"/consumers/{consumer}/ack", lists)).get("failed")

    async def finish(self, count: int, consumer: str = "c") -> list[Any]:
        """Acknowledges up to this many jobs, and returns their messages."""
        if jobs := await self.pull(count, consumer):
            await self.settle(consumer, ack=leases_of(jobs))
        return [each["message"] for each in jobs]

    async def reject(self, count: int, consumer: str = "c") -> int:
        """Turns up to this many jobs into dead letters, and returns their number."""
        if jobs := await self.pull(count, consumer):
            await self.settle(consumer, reject=[{"id": each} for each in leases_of(jobs)])
        return len(jobs)

    async def forward(self, job: dict[str, Any], to: str, *messages: object) -> Answer:
        body = {"ack": leases_of([job]), "topic": to, "messages": [{"message": each} for each in messages]}
        return await self.send("POST", "/consumers/c/forward", body)


def leases_of(jobs: list[dict[str, Any]]) -> list[str]:
    return [each["lease"]["id"] for each in jobs]
