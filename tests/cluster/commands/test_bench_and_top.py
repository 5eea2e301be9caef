"""`falconq bench` and `falconq top` on real nodes.

Rules: figures are looked at for being there, not for their size.
"""

import asyncio
import json
import os
import pty
import signal
import sys
from collections.abc import Callable
from pathlib import Path

from falconq_cluster.client import AsyncClient
from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import node_environment
from tests.cluster.support.waiting import DEADLINE_SECONDS, until


async def test_a_load_is_measured_and_its_topic_removed_also_when_it_is_interrupted(
    make_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    cluster = make_cluster(count=1)
    cluster["n1"].settings["topic_defaults"] = "workQueue=true retention=1MiB autoCreateConsumers=false"
    cluster.start()
    await cluster.wait_ready()
    urls = cluster["n1"].url
    picture = tmp_path / "latency.svg"
    words = ["bench", "mixed", "--url", urls, "--warm-up", "0", "--json", "--picture", str(picture), "-c", "4"]
    command = [sys.executable, "-m", "falconq_cluster", *words, "--duration", "600"]
    measuring = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, env=node_environment({}))
    try:
        async with AsyncClient(urls) as client:

            async def is_loaded() -> bool:
                topics = await client.topics()
                return bool(topics) and len(await client.consumers(topics[0].name)) == 2

            await until("the load has consumers", is_loaded)
            measuring.send_signal(signal.SIGINT)
            async with asyncio.timeout(DEADLINE_SECONDS):
                printed, _ = await measuring.communicate()
            assert measuring.returncode == 0
            assert await client.topics(fresh=True) == []
    finally:
        if measuring.returncode is None:
            measuring.kill()
    found = json.loads(printed)
    assert found["errors"] == {}
    assert 0 < found["seconds"] < 600
    assert "publish" in {each["name"] for each in found["operations"]}
    assert picture.read_text().startswith("<svg")


async def test_the_view_survives_the_death_of_a_node_and_q_leaves_it(cluster: Cluster) -> None:
    urls = ",".join(node.url for node in cluster.nodes.values())
    terminal, theirs = pty.openpty()
    command = [sys.executable, "-m", "falconq_cluster", "top", "--url", urls, "--every", "0.2"]
    environment = node_environment({}) | {"TERM": "xterm", "COLUMNS": "100", "LINES": "40"}
    watching = await asyncio.create_subprocess_exec(*command, stdin=theirs, stdout=theirs, env=environment)
    shown = bytearray()

    async def read_until(words: bytes) -> None:
        shown.clear()
        while words not in shown:
            shown.extend(await asyncio.to_thread(os.read, terminal, 65_536))

    try:
        async with asyncio.timeout(DEADLINE_SECONDS), AsyncClient(urls) as client:
            await client.publish("orders", 1)
            await read_until(b"orders")
            (await cluster.leader()).kill()
            await read_until(b"unreachable")
            os.write(terminal, b"q")
            assert await watching.wait() == 0
    finally:
        if watching.returncode is None:
            watching.kill()
        os.close(theirs)
        os.close(terminal)
