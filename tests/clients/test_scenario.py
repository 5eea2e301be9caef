"""All clients do the same work on three nodes whose leader dies, is drained, is slow, or takes no more.

Rules: a trouble begins while every client publishes and works, and ends when all of them are through.
"""

import asyncio
import random
import re
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from tests.clients.scenario import EARLY, Story, Way, play, seen
from tests.clients.streams import TOPIC, Streams
from tests.clients.tools import HERE, run
from tests.clients.typescript import compile_programs, install
from tests.clients.ways import Async, Command, Curl, Plain, TypeScript, running
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.pages import example
from tests.cluster.support.processes import Node
from tests.cluster.support.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="module")

Trouble = Callable[[Cluster, Node], AbstractAsyncContextManager[None]]
STILL_S = 0.15
"""How long a slow leader does nothing before each answer; it is heard often enough to lead on."""
FULL = {"retention": {"acked": True, "messages": len(EARLY)}, "overflow": "reject"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """Three nodes for all tests of this module."""
    async with Http() as http:
        made = Cluster(tmp_path_factory.mktemp("cluster"), http)
        try:
            made.start()
            await made.wait_ready()
            yield made
        finally:
            made.close()


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """scenario.ts, compiled beside the installed TypeScript client."""
    project = install(tmp_path_factory.mktemp("typescript"))
    compile_programs(project, {"scenario": (HERE / "scenario.ts").read_text()})
    return project / "scenario.js"


@pytest_asyncio.fixture(scope="module", loop_scope="module", autouse=True)
async def streams(cluster: Cluster, program: Path) -> AsyncIterator[Streams]:
    """They flow through all the troubles. They start after `program`, which blocks the loop beyond their timeout."""
    node = cluster["n1"]
    assert (await cluster.http.call("PUT", f"{node.url}/v1/topics/{TOPIC}", json={})).status == 201
    flowing = Streams([node.url for node in cluster.nodes.values()])
    yield flowing
    await flowing.close()


@asynccontextmanager
async def dies(_: Cluster, leader: Node) -> AsyncIterator[None]:
    leader.kill()
    yield
    leader.start()


@asynccontextmanager
async def is_drained(_: Cluster, leader: Node) -> AsyncIterator[None]:
    assert await asyncio.to_thread(leader.terminate) == 0
    yield
    leader.start()


@asynccontextmanager
async def is_slow(cluster: Cluster, leader: Node) -> AsyncIterator[None]:
    async def stand_still() -> None:
        while True:
            leader.pause()
            await asyncio.sleep(STILL_S)
            leader.resume()
            await cluster.http.ask(leader, "/livez")

    standing = asyncio.create_task(stand_still())
    try:
        yield
    finally:
        standing.cancel()
        await asyncio.gather(standing, return_exceptions=True)
        leader.resume()


@asynccontextmanager
async def takes_no_more(cluster: Cluster, _: Node) -> AsyncIterator[None]:
    """The topics are full and refuse publishes, until jobs are done."""

    async def has_refused() -> bool:
        told = [await cluster.http.get(node, "/metrics") for node in cluster.running]
        return any(re.search(r'falconq_http_requests_total\{.*status="429"', each.body["text"]) for each in told)

    await until("a publish is refused", has_refused)
    yield


@pytest.mark.needs("curl")
@pytest.mark.parametrize(
    ("trouble", "settings"), [(dies, {}), (is_drained, {}), (is_slow, {}), (takes_no_more, FULL)],
    ids=("dies", "is-drained", "is-slow", "takes-no-more"),
)  # fmt: skip
async def test_each_job_is_stored_once_and_done_through_any_client_while_the_leader(
    trouble: Trouble, settings: dict[str, Any], cluster: Cluster, program: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.wait_ready()
    leader = await cluster.leader()
    urls = [leader.url, *(node.url for node in cluster.nodes.values() if node is not leader)]
    monkeypatch.setattr(random.SystemRandom, "random", lambda _: 0.0)  # The Python clients begin at the first node.
    ways: dict[str, Way] = {
        "async": Async(urls),
        "plain": Plain(urls),
        "command": Command(urls),
        "curl": Curl(urls),
        "typescript": TypeScript(urls, program),
    }
    stories = [Story(name, way, f"{name}-{trouble.__name__}") for name, way in ways.items()]
    for story in stories:
        body = {"maxDeliveries": 0, **settings}
        assert (await cluster.http.call("PUT", f"{leader.url}/v1/topics/{story.topic}", json=body)).status == 201
    await play(stories, cluster, trouble(cluster, leader), holds_workers=trouble is takes_no_more)


@pytest.mark.needs("go")
async def test_the_program_in_go_does_what_its_page_says_though_a_node_is_gone(
    cluster: Cluster, tmp_path: Path
) -> None:
    (tmp_path / "jobs.go").write_text(example("jobs.go", cluster))
    await asyncio.to_thread(run, tmp_path, "go", "build", "jobs.go")
    await cluster.wait_ready()
    async with dies(cluster, cluster["n1"]), running(tmp_path / "jobs") as jobs:
        assert jobs.stdout is not None
        assert await jobs.stdout.readline() == b"building 18\n"


async def test_what_was_produced_during_all_this_was_stored_once_and_read(cluster: Cluster, streams: Streams) -> None:
    await streams.end()
    [partition] = (await seen(cluster, f"/topics/{TOPIC}/partitions"))["partitions"]
    assert partition["nextOffset"] == len(streams.published)
