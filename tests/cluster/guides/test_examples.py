"""The example programs in plain HTTP do what they say on real nodes, also while a leader dies."""

import asyncio
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path

from falconq_cluster import __version__
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.pages import example
from tests.cluster.support.processes import node_environment
from tests.cluster.support.waiting import DEADLINE_SECONDS, until


async def run(program: str, folder: Path, cluster: Cluster, *, kills_after: str = "") -> list[str]:
    """What the program printed; the leader is killed once the topic has some messages, if one is given."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", program, cwd=folder, env=node_environment({}), stdout=subprocess.PIPE
    )
    try:
        if kills_after:
            leader = await cluster.leader()
            node = next(node for node in cluster.nodes.values() if node is not leader)

            async def has_begun() -> bool:
                answer = await cluster.http.get(node, f"/topics/{kills_after}/partitions")
                return answer.status == 200 and int(answer.body["partitions"][0]["nextOffset"]) > 50

            await until("messages are there", has_begun)
            leader.kill()
        async with asyncio.timeout(DEADLINE_SECONDS):
            printed, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode == 0
    return printed.decode().splitlines()


async def test_the_programs_in_plain_http_do_what_they_say_though_the_leader_dies(
    cluster: Cluster, tmp_path: Path
) -> None:
    names = ("nodes", "work_queue", "exactly_once", "ordered")
    nodes, work, once, ordered = (example(f"python/{name}.py", cluster) for name in names)
    (tmp_path / "nodes.py").write_text(nodes)
    done, *dead = await run(work, tmp_path, cluster)
    assert (done, sorted(dead)) == ("19 jobs are done", ["dead: 13 after 1 deliveries", "dead: 7 after 3 deliveries"])
    assert await run(ordered, tmp_path, cluster) == ["each account in order: True 8"]
    assert await run(once, tmp_path, cluster, kills_after="takings") == ["each once and in order: True"]


async def test_each_node_says_its_version_since_when_it_runs_and_what_room_its_disk_has(
    cluster: Cluster, http: Http
) -> None:
    for node in cluster.nodes.values():
        view = (await http.get(node, "/v1/cluster")).body
        assert (view["version"], view["ready"], view["reasons"]) == (__version__, True, [])
        assert datetime.fromisoformat(view["startedAt"]) <= datetime.now(UTC)
        assert 0 < view["disk"]["freeBytes"] <= view["disk"]["sizeBytes"]
