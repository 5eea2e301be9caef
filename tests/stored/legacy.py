"""Runs a real cluster of a build before 0.1.0, and saves its data directories, a backup and its responses.

    python -m tests.stored.legacy

The command wrote `legacy.tar.gz` once. Tests with real nodes use the same requests against a running old build.
"""

import asyncio
import json
import shutil
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import aiohttp

from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import Node
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.waiting import until
from tests.history import BEFORE_0_1_0
from tests.stored.opened import LEGACY, without_owner

HOUR_MS = 3_600_000
KEYED = (
    ("jobs/messages", {"message": "keyed", "priority": "high"}, {"Idempotency-Key": "one"}),
    ("jobs/messages", {"message": "sequenced", "producer": {"id": "p", "sequence": 1}}, {}),
    ("jobs/messages", {"message": "later", "delayMs": HOUR_MS}, {"Idempotency-Key": "delayed"}),
    ("jobs/messages", "raw", {"Idempotency-Key": "raw", "Content-Type": "text/plain"}),
    ("jobs/messages:batch?atomic=true", [{"message": "a1"}, {"message": "a2"}], {"Idempotency-Key": "atomic"}),
    ("jobs/messages:batch", [{"message": "b1"}, {"message": "b2", "priority": "high"}], {"Idempotency-Key": "batch"}),
)
"""Publishes that must not be stored again when they are retried after the upgrade."""
CONSUME = "/topic/plain/consume?consumerID=reader&batch=2&attempt=first"


async def send(node: Node, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None) -> Any:
    """Returns the JSON or the bytes of a successful response. A relative path begins at `/v1/topics/`."""
    url = node.url + (path if path.startswith("/") else f"/v1/topics/{path}")
    given = {"data": body} if isinstance(body, str) else {"json": body}
    async with aiohttp.request(method, url, headers=headers, **given) as response:
        data = await response.read()
        assert response.ok, f"{method} {path}: {response.status} {data!r}"
        return json.loads(data) if data.startswith(b"{") else data


async def lease(node: Node, consumer: str, count: int) -> list[str]:
    pulled = await send(node, "POST", f"{consumer}/pull", {"max": count, "leaseMs": HOUR_MS})
    return [delivery["lease"]["id"] for delivery in pulled["deliveries"]]


async def first_half(node: Node) -> None:
    await send(node, "PUT", "jobs", {"partitions": 2, "dedupeWindowMs": HOUR_MS, "maxInFlight": 77})
    await send(node, "PUT", "mail", {"retention": {"messages": 1000}, "maxDeliveries": 3})
    for topic in ("jobs", "mail", "plain", "gone"):
        for number in range(6):
            body = {"message": f"{topic}{number}", "partitionKey": f"k{number % 3}", "headers": {"h": "v"}}
            await send(node, "POST", f"{topic}/messages", body, {"Idempotency-Key": f"{topic}{number}"})
    await send(node, "PUT", "jobs/consumers/ordered", {"ordering": "key"})
    await lease(node, "jobs/consumers/ordered", 2)


async def second_half(node: Node, *, is_legacy: bool = True) -> list[str]:
    """Returns leases of the consumer `workers` of `jobs` that are still held."""
    for path, body, headers in KEYED:
        await send(node, "POST", path, body, headers)
    acked, nacked, *held = await lease(node, "jobs/consumers/workers", 5)
    await send(
        node, "POST", "jobs/consumers/workers/ack", {"ack": [acked], "nack": [{"id": nacked, "delayMs": HOUR_MS}]}
    )
    rejected = [{"id": each, "reason": "broken"} for each in await lease(node, "mail/consumers/sender", 3)]
    await send(node, "POST", "mail/consumers/sender/ack", {"reject": rejected})
    await send(node, "POST", "mail/dead-letters:redrive", {"max": 1})
    await send(node, "POST", CONSUME)
    await send(node, "DELETE", "gone")
    await send(node, "POST", "soon/messages", {"message": "released", "delayMs": 1})
    await send(node, "POST", "soon/messages", {"message": "lasting", "ttlMs": HOUR_MS})
    await send(node, "GET", "/topic/soon/consume?consumerID=c&waitMs=5000&batch=2")
    await send(node, "PUT", "mail", {"retention": {"messages": 2000}})
    if is_legacy:  # Later builds refuse these requests.
        await send(node, "POST", "odd.dead/messages", {"message": "no dead letter"})
        await send(node, "PUT", "soon", {"deadLetterTopic": "plain", "partitions": 2})
        await send(node, "PUT", "jobs/consumers/ordered", {"ordering": "key", "start": "latest", "leaseMs": 5000})

    async def is_released() -> bool:
        return (await send(node, "GET", "/topic/soon/peek?batch=9&partitionID=0"))["count"] == 2

    await until("the delayed message is released", is_released)
    return held


async def contents(node: Node) -> dict[str, Any]:
    """Returns the settings, messages and consumers of every topic, in fields that all builds have."""
    found = {}
    for topic in (await send(node, "GET", "/v1/topics?consistency=linearizable"))["topics"]:
        name = topic["topic"]
        peeks = [f"/topic/{name}/peek?batch=100&partitionID={number}" for number in range(topic["partitions"])]
        messages = [message for peek in peeks for message in (await send(node, "GET", peek))["messages"]]
        # Releases differ in whether a peek repeats a retried message. Its consumer's lag counts it in all of them.
        ids = {each["id"] for each in messages}
        messages = [each for each in messages if (each["headers"] or {}).get("falconq-job-id") not in ids]
        consumers = (await send(node, "GET", f"{name}/consumers"))["consumers"]
        found[name] = {
            "settings": _only(topic, "partitions maxInFlight maxDeliveries deadLetterTopic retry retention"),
            "messages": [_only(each, "id message offset priority timestamp headers partitionKey") for each in messages],
            "consumers": [_only(each, "consumer lag inFlight returned ordering expireAfterMs") for each in consumers],
        }
    return found


def _only(fields: dict[str, Any], names: str) -> dict[str, Any]:
    return {name: fields[name] for name in names.split()}


async def write(directory: Path, build: Path) -> None:
    """Node n1 has applied everything, n2 has the second half only in its journal, and n3 was down during that half."""
    old = earlier_release(BEFORE_0_1_0, build)
    async with Http(is_checked=False) as http:
        cluster = Cluster(directory, http, journal_segment_bytes=65536)
        first, second, third = cluster.nodes.values()
        try:
            for node in (first, second, third):
                node.start(**old.environment)
            await cluster.wait_ready()
            await first_half(first)
            await cluster.converge()
            await cluster.terminate_all()
            shutil.copytree(second.store, build / "halfway")
            for node in (first, second):
                node.start(**old.environment)
            await cluster.wait_ready()
            await second_half(first)
            await cluster.converge()
            (directory / "contents.json").write_text(json.dumps(await contents(first)))
            (directory / "backup").write_bytes(await send(first, "GET", "/v1/cluster/backup"))
            await cluster.terminate_all()
        finally:
            cluster.close(is_kept=True)
    shutil.rmtree(second.store)
    shutil.copytree(build / "halfway", second.store)


def main() -> None:
    with TemporaryDirectory() as directory, TemporaryDirectory() as build:
        asyncio.run(write(Path(directory), Path(build)))
        for log in (*Path(directory).glob("*.log"), *Path(directory).glob("*/store/*/LOG*")):
            log.unlink()
        with tarfile.open(LEGACY, "x:gz") as archive:
            archive.add(directory, ".", filter=without_owner)


if __name__ == "__main__":
    main()
