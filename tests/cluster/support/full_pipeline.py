"""A pipeline whose second stage is full and has no workers, so that a forward of the first one waits for room."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from tests.cluster.support.clients import Http
from tests.cluster.support.waiting import until

SOURCE, CONSUMER, TARGET = "uploads", "resizer", "thumbnails"
LIMIT, JOB_COUNT = 4, 20
RETRY_SECONDS = 0.2


@asynccontextmanager
async def full_pipeline(http: Http, url: str) -> AsyncIterator[None]:
    """Enters once a forward was refused. A worker repeats it meanwhile, and goes on with its jobs if it passes."""
    topics, jobs = f"{url}/v1/topics", f"{url}/v1/topics/{SOURCE}/consumers/{CONSUMER}"
    for topic, settings in ((SOURCE, {"leaseMs": 3_600_000}), (TARGET, {"retention": {"messages": LIMIT}})):
        assert (await http.call("PUT", f"{topics}/{topic}", json={"workQueue": True, **settings})).status == 201
    messages = [{"message": 1}] * JOB_COUNT
    assert (await http.call("POST", f"{topics}/{SOURCE}/messages:batch", json=messages)).status < 300
    refusals: list[str] = []

    async def work() -> None:
        for _ in range(JOB_COUNT):
            [job] = (await http.call("POST", f"{jobs}/pull", json={"max": 1})).body["deliveries"]
            body = {"ack": [job["lease"]["id"]], "topic": TARGET, "messages": [{"message": 2}]}
            while (answer := await http.call("POST", f"{jobs}/forward", json=body)).status == 429:
                refusals.append(answer.body["code"])
                await asyncio.sleep(RETRY_SECONDS)
            assert answer.status < 300, answer.body

    async def was_refused() -> bool:
        return bool(refusals) or worker.done()

    worker = asyncio.create_task(work())
    try:
        await until("a forward is refused", was_refused)
        assert refusals[:1] == ["topic_full"]
        yield
    finally:
        worker.cancel()
        with suppress(asyncio.CancelledError):
            await worker


async def dead_letters(http: Http, url: str, topic: str, count: int) -> None:
    """Publishes this many messages, which the consumer `c` rejects."""
    own = f"{url}/v1/topics/{topic}"
    assert (await http.call("POST", f"{own}/messages:batch", json=[{"message": 1}] * count)).status < 300
    pulled = (await http.call("POST", f"{own}/consumers/c/pull", json={"max": count})).body["deliveries"]
    rejected = {"reject": [{"id": each["lease"]["id"]} for each in pulled]}
    assert (await http.call("POST", f"{own}/consumers/c/ack", json=rejected)).body["ok"] == count
