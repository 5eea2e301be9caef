"""The contract's page and the programs in plain HTTP do what they say, on real nodes.

What lives here: every example of docs/http.md in its order, and the programs of docs/programs.md, while a leader dies.
Rules: both are read from the pages, word for word but for ports, and for ids that nodes choose.
"""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import aiohttp

from falconq_cluster import __version__
from tests.cluster.clients import Http
from tests.cluster.harness import Cluster
from tests.cluster.processes import node_environment
from tests.cluster.test_client_guides import blocks
from tests.cluster.test_leases import with_ports
from tests.cluster.waiting import DEADLINE_SECONDS, until

REQUEST = re.compile(r"(GET|POST|PUT|PATCH|DELETE) (\S+)\n((?:[A-Za-z-]+: .*\n)*)([\s\S]*)")
REQUESTS, ANSWERS, COMMANDS = 11, 8, 2
REDIRECTS = 300


def names_missing(documented: Any, real: Any) -> list[str]:
    """Fields of the example that the answer does not have."""
    if isinstance(documented, dict) and isinstance(real, dict):
        both = documented.keys() & real
        return [
            *(documented.keys() - real),
            *(name for key in both for name in names_missing(documented[key], real[key])),
        ]
    if isinstance(documented, list) and isinstance(real, list) and documented and real:
        return names_missing(documented[0], real[0])
    return []


class Examples:
    """The page's requests, each sent as it stands there, and the last answer."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._url = next(iter(cluster.nodes.values())).url
        self._message = ""
        self.answer: Any = None

    async def publish(self, http: Http) -> None:
        """There is always something to give."""
        url = f"{self._url}/v1/topics/orders/messages"
        for number in range(6):
            answer = await http.call("POST", url, json={"message": {"order": number}})
            self._message = answer.body["id"]

    async def send(self, method: str, path: str, headers: dict[str, str], body: str) -> None:
        if path.endswith("/ack"):
            leases = (delivery["lease"]["id"] for delivery in self.answer["deliveries"])
            body = re.sub(r'(?<!")\bid\b(?!")', lambda _: json.dumps(next(leases)), body.replace(", ...", ""))
        url = self._url + path.replace("52.0", self._message)
        headers = headers | ({"Content-Type": "application/json"} if body else {})
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(DEADLINE_SECONDS)) as session:
            if "Last-Event-ID" in headers:
                headers["Last-Event-ID"] = await _next_event(session, url)
                assert await _next_event(session, url, headers) != headers["Last-Event-ID"]
                return
            async with session.request(method, url, headers=headers, data=body or None) as response:
                assert response.status < REDIRECTS, (method, path, await response.text())
                self.answer = await response.json()


async def _next_event(session: aiohttp.ClientSession, url: str, headers: dict[str, str] | None = None) -> str:
    """The id of the stream's first event."""
    async with session.get(url, headers=headers) as response:
        assert response.content_type == "text/event-stream", await response.text()
        async for line in response.content:
            if line.startswith(b"id:"):
                return line.removeprefix(b"id:").strip().decode()
    raise AssertionError("the stream ended without an event")


async def test_every_example_of_the_contracts_page_is_answered_as_it_says(cluster: Cluster, http: Http) -> None:
    examples, counts = Examples(cluster), [0, 0, 0]
    for block in blocks("http.md", cluster):
        if found := REQUEST.fullmatch(block):
            await examples.publish(http)
            headers = dict(line.split(": ", 1) for line in found[3].splitlines())
            await examples.send(found[1], found[2], headers, found[4].strip())
            counts[0] += 1
        elif block.startswith("curl "):
            command = ["bash", "-ec", with_ports(block.strip(), cluster) + " --silent --show-error --fail"]
            done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=True)
            assert '{"order": 17}' in done.stdout or '"message committed"' in done.stdout
            counts[1] += 1
        else:
            documented = json.loads(block.replace("[...]", "[]").replace("..., ", ""))
            assert not names_missing(documented, examples.answer), (documented, examples.answer)
            assert documented.keys() == examples.answer.keys()
            counts[2] += 1
    assert counts == [REQUESTS, COMMANDS, ANSWERS]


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
    nodes, work, once, ordered = blocks("programs.md", cluster)
    (tmp_path / "nodes.py").write_text(nodes)
    done, *dead = await run(work, tmp_path, cluster)
    assert (done, sorted(dead)) == ("19 jobs are done", ["dead: 13 after 1 deliveries", "dead: 7 after 3 deliveries"])
    assert await run(ordered, tmp_path, cluster) == ["each account in order: True 8"]
    assert await run(once, tmp_path, cluster, kills_after="payments") == ["each once and in order: True"]


async def test_each_node_says_its_version_since_when_it_runs_and_what_room_its_disk_has(
    cluster: Cluster, http: Http
) -> None:
    for node in cluster.nodes.values():
        view = (await http.get(node, "/v1/cluster")).body
        assert (view["version"], view["ready"], view["reasons"]) == (__version__, True, [])
        assert datetime.fromisoformat(view["startedAt"]) <= datetime.now(UTC)
        assert 0 < view["disk"]["freeBytes"] <= view["disk"]["sizeBytes"]
