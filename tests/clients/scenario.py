"""One story of work that is published and done, told through any client while the cluster is in trouble.

Rules: each job is published with a key, half of them again during the trouble; one fails once, and one is hopeless.
What became of them is asked of the cluster, not of the client.
"""

import asyncio
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Any, Protocol, TypedDict

from tests.cluster.support.harness import Cluster
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

CONSUMER = "builder"
REASON = "no such branch"


class Job(TypedDict):
    """A message."""

    number: int
    fate: str


JOBS = [Job(number=number, fate={2: "fails once", 3: "hopeless"}.get(number, "good")) for number in range(8)]
EARLY = JOBS[:4]
DONE = {job["number"] for job in JOBS if job["fate"] != "hopeless"}


def verdict(job: Job, delivery_count: int) -> str:
    """What a worker says of the job: ack, nack or reject."""
    if job["fate"] == "hopeless":
        return "reject"
    return "nack" if job["fate"] == "fails once" and delivery_count == 1 else "ack"


class Way(Protocol):
    """A client, used as its users do."""

    async def publish(self, topic: str, jobs: Sequence[Job]) -> None:
        """Publishes each job with a key of its own."""

    async def work(self, topic: str, done: list[int]) -> None:
        """Does jobs and notes their numbers, until it is cancelled."""


@dataclass(slots=True)
class Story:
    """One client, with its topic and the jobs that it has done."""

    name: str
    way: Way
    topic: str
    done: list[int] = field(default_factory=list)

    async def is_over(self, cluster: Cluster) -> bool:
        """Whether no job is left for the client."""
        consumer = await seen(cluster, f"/v1/topics/{self.topic}/consumers/{CONSUMER}")
        left = [*consumer.get("lag", {}).values(), consumer.get("inFlight"), consumer.get("returned")]
        return set(self.done) == DONE and not any(left)

    async def check(self, cluster: Cluster) -> None:
        """Asserts that each job was stored once, and that only the hopeless one is a dead letter."""
        [partition] = (await seen(cluster, f"/topics/{self.topic}/partitions"))["partitions"]
        assert partition["nextOffset"] == len(JOBS), f"{self.name} stored other jobs than each once"
        dead = (await seen(cluster, f"/v1/topics/{self.topic}/dead-letters"))["deadLetters"]
        found = [(each["message"]["fate"], REASON in each["reason"]) for each in dead]
        assert found == [("hopeless", True)], f"{self.name} has the dead letters {dead}"


async def play(
    stories: Sequence[Story], cluster: Cluster, trouble: AbstractAsyncContextManager[None], *, holds_workers: bool
) -> None:
    """All clients publish and work at once when the trouble begins, and it lasts until they are through.

    With `holds_workers`, no worker starts before the trouble has set in, since their work could avert it.
    """
    has_set_in = asyncio.Event()

    async def work(story: Story) -> None:
        if holds_workers:
            await has_set_in.wait()
        await story.way.work(story.topic, story.done)

    await asyncio.gather(*(story.way.publish(story.topic, EARLY) for story in stories))
    publishing = [asyncio.create_task(story.way.publish(story.topic, JOBS)) for story in stories]
    working = [asyncio.create_task(work(story)) for story in stories]

    async def all_are_over() -> bool:
        for worker in working:
            if worker.done():
                worker.result()
        return all([await story.is_over(cluster) for story in stories])

    try:
        async with asyncio.timeout(DEADLINE_SECONDS), trouble:
            has_set_in.set()
            await asyncio.gather(*publishing)
            await until("all jobs are done", all_are_over)
    except TimeoutError as error:
        error.add_note(f"done were { ({story.name: story.done for story in stories}) }")
        raise
    finally:
        for task in (*publishing, *working):
            task.cancel()
        await asyncio.gather(*publishing, *working, return_exceptions=True)
    for story in stories:
        await story.check(cluster)


async def seen(cluster: Cluster, path: str) -> dict[str, Any]:
    """What any node that answers knows of all that was acknowledged."""

    async def probe() -> dict[str, Any] | None:
        for node in cluster.running:
            answer = await cluster.http.ask(node, f"{path}?consistency=linearizable")
            if answer is not None and answer.status in {200, 404}:
                return answer.body
        return None

    return await until(f"a node answers {path}", probe)
