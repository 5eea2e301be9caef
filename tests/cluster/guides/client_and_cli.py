"""The guides of the client and of the command line do what they say, on real nodes.

The programs of docs/clients/python.md and the commands of docs/clients/cli.md run unchanged, except for their ports. A
worker runs as a process of its own, and is stopped with a signal.
"""

import asyncio
import io
import json
import re
import signal
import subprocess
import sys
from contextlib import redirect_stdout
from itertools import takewhile
from pathlib import Path

from falconq_cluster.client import AsyncClient
from tests.cluster.support.harness import Cluster
from tests.cluster.support.pages import fenced
from tests.cluster.support.processes import node_environment
from tests.cluster.support.waiting import DEADLINE_SECONDS

ROOT = Path(__file__).parents[3]


def blocks(page: str, cluster: Cluster) -> list[str]:
    """The indented parts of a page, with the ports of these nodes."""
    text = (ROOT / "docs" / page).read_text()
    for number, node in enumerate(cluster.nodes.values()):
        text = text.replace(f"http://localhost:808{number + 1}", node.url)
    found = re.findall(r"^ {4}\S.*\n(?:(?: {4}.*)?\n)*", text, re.MULTILINE)
    return [re.sub("^ {4}", "", block, flags=re.MULTILINE).strip() + "\n" for block in found]


async def follow_client(cluster: Cluster, _: Path) -> None:
    publish, typed, work, produce, fail = (
        text for _, text in fenced("clients/python.md", cluster) if "http://" in text
    )
    for program, printed in (
        (publish, "published "),
        (produce, "all are stored\n"),
        (fail, "refused: priority 'no such level'"),
    ):
        with redirect_stdout(io.StringIO()) as output:
            await asyncio.to_thread(exec, compile(program, "docs/clients/python.md", "exec"), {"__name__": "__main__"})
        assert output.getvalue().startswith(printed)
    for program, line in ((work, b"building 17\n"), (typed, b"testing 17\n")):
        command = [sys.executable, "-c", program]
        worker = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE, env=node_environment({}))
        assert worker.stdout is not None
        async with asyncio.timeout(DEADLINE_SECONDS):
            assert await worker.stdout.readline() == line
            worker.send_signal(signal.SIGTERM)
            assert await worker.wait() == 0
        async with AsyncClient([node.url for node in cluster.nodes.values()]) as client:
            (consumer,) = await client.consumers("jobs")
            if program is work:
                await client.publish("jobs", 17)  # It is for the second worker.
        assert (consumer.lag_count, consumer.in_flight) == (0, 0)


async def follow_cli(cluster: Cluster, tmp_path: Path) -> None:
    falconq = tmp_path / "falconq"
    falconq.write_text(f'#!/bin/sh\nexec {sys.executable} -m falconq_cluster "$@"\n')
    falconq.chmod(0o755)
    script = "set -o pipefail\nPATH=$PWD:$PATH\n" + "".join(blocks("clients/cli.md", cluster))
    command = ["bash", "-ec", script]
    environment = {**node_environment({}), "XDG_CONFIG_HOME": str(tmp_path / "config")}
    done = await asyncio.to_thread(
        subprocess.run, command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    lines = done.stdout.splitlines()
    assert lines[2:7] == ["published 1000 messages", '{"published":2,"failed":0}', '{"order":17}', '"hello"', "1"]
    assert json.loads(lines[7])["message"] == 2
    assert lines[8] == '"text"'
    assert lines[11:15] == ["acknowledged 1 message", "rejected 1 message", '{"order":17}', '"hello"']
    assert [json.loads(line)["offset"] for line in takewhile(lambda line: line[0] == "{", lines[15:])] == [
        *range(1000, 1004)
    ]
    text = "\n".join(lines[19:])
    for words in (
        r"images +1 +low high +2 +\d+ +1",
        "leaseMs +30000",
        "purchases +billing +0 +0 +0",
        "n3 +(follower|leader)",
        '1 +no such branch +{"build":2}',
        "retried 1 job",
        "printer +acked +1",
        r"~ topic images\n    partitions: 2 -> 4\n~ consumer images/builder\n    leaseMs: 60000 -> 120000\n",
        r"\+ topic pages\n.*\n\+ schedule images/cleanup\n",
        "no changes\n(n2 is now the leader|nothing was changed, because the member was already the leader)",
        "cluster.backup is intact",
    ):
        assert re.search(words, text), f"{words!r} is not in\n{text}"
