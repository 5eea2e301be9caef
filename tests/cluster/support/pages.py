"""Runs the commands and programs of a documentation page as its readers would.

They run verbatim, except for the ports of the nodes.
"""

import asyncio
import re
import subprocess
import sys
import tomllib
from pathlib import Path

from tests.cluster.support.harness import Cluster
from tests.cluster.support.processes import node_environment
from tests.cluster.support.waiting import DEADLINE_SECONDS
from tools.site.generate import site_text

DOCS = Path(__file__).parents[3] / "docs"
FENCED = re.compile(r"^```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def fenced(page: str, cluster: Cluster) -> list[tuple[str, str]]:
    """Returns the language and text of each fenced code block of a page, in order."""
    return FENCED.findall(with_ports(site_text(DOCS / page), cluster))


def production_topic_defaults() -> dict[str, object]:
    return dict(tomllib.loads((DOCS.parent / "deploy/production/falconq.toml").read_text())["topic_defaults"])


def example(path: str, cluster: Cluster) -> str:
    """Returns a program from examples/, with this cluster's ports."""
    return with_ports((DOCS.parent / "examples" / path).read_text(), cluster)


def with_ports(text: str, cluster: Cluster) -> str:
    for number, node in enumerate(cluster.nodes.values()):
        text = text.replace(f"localhost:808{number + 1}", node.url.removeprefix("http://"))
    return text


def put_program(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


async def run(*command: str, folder: Path, cluster: Cluster) -> str:
    """Returns the output of a command that must succeed. The folder gets `.venv/bin/falconq`, as after `make run`."""
    put_program(folder / ".venv/bin/falconq", f'#!/bin/sh\nexec {sys.executable} -m falconq_cluster "$@"\n')
    environment = node_environment({"url": ",".join(node.url for node in cluster.nodes.values())})
    environment["PATH"] = f"{folder}/.venv/bin:{environment['PATH']}"
    process = await asyncio.create_subprocess_exec(
        *command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    try:
        async with asyncio.timeout(DEADLINE_SECONDS):
            written, complaints = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode == 0, (written + complaints).decode()
    return written.decode()
