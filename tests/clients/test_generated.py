"""Clients generated from /v1/openapi.json work as they come, against real nodes.

Rules: generators and linters run with their defaults; each program publishes, receives, acknowledges, and meets a 404
and a 429 whose codes are typed.
"""

import json
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.clients.tools import HERE, compile_typescript, python_tool, run, tool
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster


@dataclass(frozen=True, slots=True)
class Served:
    """A node, and an empty directory with its document."""

    url: str
    directory: Path
    leader_pid: int
    """That of another node, if there are several."""


@pytest.fixture
async def served(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Served]:
    async with Http() as http:
        cluster = Cluster(tmp_path / "cluster", http, count=getattr(request, "param", 1))
        try:
            cluster.start()
            await cluster.wait_ready()
            leader = await cluster.leader()
            assert leader.process is not None
            node = next((each for each in cluster.running if each is not leader), leader)
            directory = tmp_path / "client"
            directory.mkdir()
            document = await http.get(node, "/v1/openapi.json")
            (directory / "openapi.json").write_text(json.dumps(document.body))
            yield Served(node.url, directory, leader.process.pid)
        finally:
            cluster.close()


@pytest.mark.parametrize("served", [3], indirect=True)
def test_a_client_of_openapi_python_client_works_though_the_leader_is_killed(served: Served) -> None:
    options = ("--path", "openapi.json", "--output-path", "falconq_client", "--meta", "none")
    run(served.directory, python_tool("openapi-python-client"), "generate", *options)
    (served.directory / "program.py").write_bytes((HERE / "python_program.py").read_bytes())
    assert run(served.directory, sys.executable, "program.py", served.url, str(served.leader_pid)) == "done\n"


def test_a_client_of_openapi_typescript_works(served: Served) -> None:
    run(served.directory, tool("openapi-typescript"), "openapi.json", "-o", "api.d.ts")
    (served.directory / "fetch.ts").write_bytes((HERE / "fetch.ts").read_bytes())
    programs = compile_typescript(served.directory, "fetch.ts")
    assert run(served.directory, "node", str(programs / "fetch.js"), served.url) == "done\n"


def test_a_client_of_hey_api_works(served: Served) -> None:
    run(served.directory, tool("openapi-ts"), "-i", "openapi.json", "-o", "client", "-c", "@hey-api/client-fetch")
    (served.directory / "hey.ts").write_bytes((HERE / "hey.ts").read_bytes())
    programs = compile_typescript(served.directory, "hey.ts")
    assert run(served.directory, "node", str(programs / "hey.js"), served.url) == "done\n"


def test_the_document_is_clean_for_redocly_and_spectral(served: Served) -> None:
    linted = json.loads(run(served.directory, tool("redocly"), "lint", "openapi.json", "--format=json"))
    assert linted["problems"] == []
    (served.directory / "rules.yaml").write_text('extends: ["spectral:oas"]\n')
    run(served.directory, tool("spectral"), "lint", "-r", "rules.yaml", "--fail-severity=hint", "openapi.json")
