"""Publishes to the topics of real shards, and reads what they have stored."""

from tests.cluster.support.clients import Answer
from tests.cluster.support.shards import FIRST, Shards
from tests.cluster.support.waiting import until


async def publish(shards: Shards, topic: str, message: object, *, through: str = FIRST, key: str = "") -> Answer:
    body = {"message": message}
    headers = {"headers": {"Idempotency-Key": key}} if key else {}
    return await shards.call(shards.node(through), "POST", f"/v1/topics/{topic}/messages", body, **headers)


async def stored(shards: Shards, topic: str, *, through: str = FIRST) -> list[object]:
    page = await shards.until_ok(
        "GET", f"/topic/{topic}/peek?offset=0&batch=100&consistency=linearizable", shard=through
    )
    return [each["message"] for each in page.body["messages"]]


async def wait_topics(shards: Shards, **counts: int) -> None:
    async def probe() -> bool:
        listed = (await shards.until_ok("GET", "/v1/shards")).body["shards"]
        return {each["name"].replace("-", ""): (each["status"] or {}).get("topics") for each in listed} == counts

    await until(f"the shards have {counts} topics", probe, timeout=30)
