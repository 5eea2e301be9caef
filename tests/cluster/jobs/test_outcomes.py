"""On real processes, an id tells how its job has ended: after retention, elections, a move and a restore."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import aiohttp

from falconq_cluster.server.node.resources.open_files import raise_limit
from tests.cluster.backups.test_backup import download
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.operated_shards import invoke, sharded
from tests.cluster.support.processes import Node
from tests.cluster.support.shard_load import kill_leader
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

TOPIC = "/v1/topics/exports"
HOUR_MS = 3_600_000
CALLERS = 1000


async def ended(http: Http, nodes: list[Node], name: str, first: int = 0) -> dict[str, Any]:
    """Waits for the job as a client does: it asks the next node whenever one is unavailable."""
    for number in count(first):
        with suppress(aiohttp.ClientError, TimeoutError):
            answer = await http.call("GET", f"{nodes[number % len(nodes)].url}{TOPIC}/messages/{name}?waitMs=20000")
            if answer.status not in (200, 429, 503) or answer.body.get("ended"):
                return answer.body
        await asyncio.sleep(0.5)
    raise AssertionError


async def test_ids_tell_how_their_jobs_ended_after_retention_and_a_restore(
    make_cluster: Callable[..., Cluster], http: Http, tmp_path: Path
) -> None:
    cluster = make_cluster(count=1)
    cluster.start()
    await cluster.wait_ready()
    node = cluster["n1"]

    async def call(method: str, path: str, body: object = None) -> dict[str, Any]:
        return (await http.call(method, node.url + TOPIC + path, json=body)).body

    await call("PUT", "", {"retention": {"acked": True}})
    await call("PUT", "/consumers/c")
    kept, plain = {"message": 1, "keepOutcomeMs": HOUR_MS}, {"message": 1}
    names = [each["id"] for each in (await call("POST", "/messages:batch", [kept, kept, plain, plain]))["results"]]
    leases = [each["lease"]["id"] for each in (await call("POST", "/consumers/c/pull", {"max": 4}))["deliveries"]]
    completed = [{"id": each, "result": "url"} for each in leases[::2]]
    await call(
        "POST",
        "/consumers/c/ack",
        {"complete": completed, "reject": [{"id": each, "reason": "bad"} for each in leases[1::2]]},
    )

    async def is_empty() -> bool:
        return not (await call("GET", ""))["stored"]["messages"]

    await until("retention has removed the messages", is_empty)
    await call("POST", "/consumers/c/pause")
    names.append((await call("POST", "/messages", kept | {"ttlMs": 1}))["id"])

    async def outcomes() -> list[tuple[Any, Any]]:
        jobs = [await ended(http, [node], name) for name in names]
        return [(job.get("jobStatus") or job["status"], job.get("result") or job.get("reason")) for job in jobs]

    wanted = [("acked", "url"), ("dead", "bad"), ("unknown", None), ("dead", "bad"), ("expired", None)]
    assert await outcomes() == wanted
    assert (
        await cluster.metric(node, "falconq_topic_outcome_bytes")
        == (await call("GET", ""))["stored"]["outcomeBytes"]
        > 0
    )
    await asyncio.to_thread(download, f"{node.url}/v1/cluster/backup", tmp_path / "backup")

    waiting = (await call("POST", "/messages", kept))["id"]
    lookup = asyncio.create_task(call("GET", f"/messages/{waiting}?waitMs=20000"))

    async def is_waiting() -> bool:
        return await cluster.metric(node, "falconq_broker_waiting_lookups") == 1

    await until("the lookup waits", is_waiting)
    await cluster.terminate_all()
    assert (await lookup)["status"] == "waiting"
    node.wipe()
    await invoke(["node", "restore", str(tmp_path / "backup"), "--data-dir", str(node.data)], 0)
    cluster.start()
    await cluster.wait_ready()
    assert await outcomes() == wanted


async def test_a_thousand_callers_get_their_own_outcomes_through_killed_leaders_and_a_move(tmp_path: Path) -> None:
    raise_limit()
    # Checking thousands of responses against the OpenAPI document would take longer than the test.
    async with Http(is_checked=False) as http, asyncio.timeout(4 * DEADLINE_SECONDS):
        with sharded(tmp_path, http) as cluster:
            await cluster.form(3, 1)
            nodes = [node for shard in cluster for node in shard.nodes.values()]
            await cluster.until_ok("PUT", TOPIC, {"leaseMs": HOUR_MS})
            batch = [{"message": number, "keepOutcomeMs": HOUR_MS} for number in range(CALLERS)]
            names = [
                each["id"]
                for each in (await cluster.until_ok("POST", f"{TOPIC}/messages:batch", batch)).body["results"]
            ]
            callers = asyncio.gather(*(ended(http, nodes, name, number) for number, name in enumerate(names)))

            async def are_waiting() -> bool:
                counts = [await cluster["shard-0"].metric(node, "falconq_broker_waiting_lookups") for node in nodes]
                return sum(counts) > 0.9 * CALLERS

            async def pull() -> list[dict[str, Any]]:
                return (await cluster.until_ok("POST", f"{TOPIC}/consumers/c/pull", {"max": CALLERS // 4})).body[
                    "deliveries"
                ]

            async def finish(deliveries: list[dict[str, Any]]) -> None:
                jobs = [(each["lease"]["id"], each["message"]) for each in deliveries]
                body = {
                    "complete": [{"id": lease, "result": number} for lease, number in jobs if number % 10],
                    "reject": [{"id": lease, "reason": str(number)} for lease, number in jobs if not number % 10],
                }

                async def is_settled() -> bool:
                    with suppress(aiohttp.ClientError):
                        # After an unknown outcome, the retry finds the leases settled.
                        return (
                            await cluster.call(cluster.node(), "POST", f"{TOPIC}/consumers/c/ack", body)
                        ).status in (200, 409)
                    return False

                await until("the jobs are settled", is_settled)

            try:
                parts = [await pull() for _ in range(4)]
                await until("the callers wait", are_waiting)
                for part in parts[:2]:
                    await asyncio.gather(finish(part), kill_leader(cluster, "shard-0"))
                    await cluster["shard-0"].wait_ready()
                await asyncio.gather(finish(parts[2]), cluster.run("shard", "move", "exports", "shard-1", "--force"))
                await finish(parts[3])
                jobs = await callers
            finally:
                callers.cancel()
    assert [(job["status"], job.get("result"), job.get("reason")) for job in jobs] == [
        ("acked", number, None) if number % 10 else ("dead", None, str(number)) for number in range(CALLERS)
    ]
