"""The guides do what they say on real nodes: each `sh` block runs, and prints the `text` block that follows it."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from itertools import pairwise

import pytest
import pytest_asyncio

from tests.cluster.clients import Http
from tests.cluster.harness import Cluster
from tests.cluster.pages import DOCS, fenced, run
from tests.cluster.processes import node_environment
from tests.cluster.waiting import DEADLINE_SECONDS
from tests.deploy.tools import leave_out

TESTED_ELSEWHERE = {"start.md", "cli.md", "client.md", "tasks.md", "proxies.md"}
GUIDES = sorted({page.name for page in DOCS.glob("*.md") if "```sh\n" in page.read_text()} - TESTED_ELSEWHERE)
END = "--- end of a block\n"
STRICT_CURL = 'curl() { command curl --fail-with-body "$@"; }\n'
"""A refused request fails the script, unless its response is piped into a command that shows it."""

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    """All guides share it, as they share a reader's cluster."""
    tools = await asyncio.create_subprocess_shell("jq -n empty && curl --help all | grep -q -e --json")
    if await tools.wait():
        leave_out("the guides need jq, and curl 7.82 or later")
    async with Http() as http:
        shared = Cluster(tmp_path_factory.mktemp("guides"), http)
        try:
            shared.start()
            await shared.wait_ready()
            yield shared
        finally:
            shared.close(is_kept=False)


async def follow(page, cluster, folder, variables=""):
    """Runs the page's commands in one shell, and returns what each block printed."""
    blocks = [*fenced(page, cluster), ("", "")]
    steps = [
        (text, after if kind == "text" else None)
        for (language, text), (kind, after) in pairwise(blocks)
        if language == "sh"
    ]
    script = STRICT_CURL + variables + "".join(f"{text}echo {END}" for text, _ in steps)
    printed = (await run("bash", "-ec", script, folder=folder, cluster=cluster)).split(END)[:-1]
    for (commands, shown), output in zip(steps, printed, strict=True):
        assert shown in (None, output), f"{commands}\nprinted\n{output}"
    return printed


@pytest.mark.parametrize("page", GUIDES)
async def test_the_commands_of_a_guide_print_what_it_shows(page, cluster, tmp_path):
    assert await follow(page, cluster, tmp_path)


async def test_the_readme_publishes_pulls_and_acknowledges_and_its_worker_works(cluster, tmp_path):
    [printed] = await follow("../README.md", cluster, tmp_path)
    assert printed.endswith('{"ok":1,"failed":[]}\n')
    [program] = [text for language, text in fenced("../README.md", cluster) if language == "python"]
    await run("falconq", "publish", "jobs", '{"build": 18}', folder=tmp_path, cluster=cluster)
    command = (sys.executable, "-uc", program)
    worker = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE, env=node_environment({}))
    try:
        assert await asyncio.wait_for(worker.stdout.readline(), DEADLINE_SECONDS) == b"building 18\n"
    finally:
        worker.send_signal(signal.SIGTERM)
        await worker.wait()


async def test_getting_started_survives_the_leader(cluster, tmp_path):
    leader = await cluster.leader()
    process = leader.process
    await follow("start.md", cluster, tmp_path, f"LEADER_PID={process.pid}\n")
    assert process.wait() != 0
