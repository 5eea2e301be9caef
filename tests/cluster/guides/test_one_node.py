"""The page on one node is followed from top to bottom, with loopback ports in place of its machines."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from textwrap import dedent
from threading import Event

import pytest

from falconq_cluster.client import Client
from tests.cluster.support.pages import DOCS
from tests.cluster.support.processes import free_ports, node_environment
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for

ADDRESSES = [f"10.0.0.{number}:{port}" for number in (1, 2, 3) for port in (7000, 8080)]


class Operator:
    """Runs the page's commands and nodes in one folder."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder, self._stack = folder, stack
        self._local = dict(zip(ADDRESSES, (f"127.0.0.1:{port}" for port in free_ports(len(ADDRESSES))), strict=True))
        self._environment = node_environment({})
        del self._environment["FALCONQ_CLUSTER_SECRET"]
        self._environment["PATH"] = f"{Path(sys.executable).parent}:{self._environment['PATH']}"

    def localize(self, text: str) -> str:
        text = text.replace("/var/lib/falconq/data", str(self._folder / "n1"))
        return re.sub(r"10\.0\.0\.\d:\d+", lambda address: self._local[address[0]], text)

    def run(self, script: str) -> str:
        return subprocess.check_output(["sh", "-ec", script], cwd=self._folder, env=self._environment, text=True)

    def start(self, settings: str) -> subprocess.Popen[bytes]:
        """Starts a node as its unit would. A later line of the settings replaces an earlier one."""
        variables = dict(line.split("=", 1) for line in self.localize(settings).split())
        variables["FALCONQ_DATA_DIR"] = str(self._folder / variables["FALCONQ_NODE_ID"])
        node = self._stack.enter_context(subprocess.Popen(["falconq", "serve"], env=self._environment | variables))
        self._stack.callback(node.kill)
        return node


@pytest.fixture
def operator(tmp_path):
    with ExitStack() as stack:
        yield Operator(tmp_path, stack)


def kill(node: subprocess.Popen[bytes]) -> None:
    node.kill()
    node.wait()


def client_of(export: str) -> Client:
    return Client(export.partition("=")[2].strip(), timeout_s=DEADLINE_SECONDS)


def stored(client: Client) -> list[object]:
    """The first request is linearizable, so the node then has all that was acknowledged."""
    client.topics(fresh=True)
    return [each.message for each in client.replay("jobs", count=1000).messages]


def test_one_node_survives_a_crash_returns_to_its_backup_and_grows_to_three_while_it_serves(operator, tmp_path):
    page = operator.localize((DOCS / "operate/one-node.md").read_text())
    settings, url, backup, restore, add, peers, all_urls = map(dedent, re.findall(r"(?m)(?:^ {4}.*\n)+", page))
    status = f"{url}falconq cluster status || true"  # It may fail while a member is missing.
    first = operator.start(settings)
    with client_of(url) as client:
        client.publish("jobs", "before the backup")
        operator.run(url + backup)
        client.publish("jobs", "after the backup")
        kill(first)
        first = operator.start(settings)
        assert stored(client) == ["before the backup", "after the backup"]

    kill(first)
    shutil.rmtree(tmp_path / "n1")
    operator.run(f"cp backups/*.backup newest.backup\n{restore}")
    first = operator.start(settings)
    with client_of(url) as client, ThreadPoolExecutor() as threads:
        assert stored(client) == ["before the backup"]
        has_grown = Event()

        def publish() -> int:
            published_count = 0
            while not has_grown.wait(0.25):
                client.publish("jobs", published_count)
                published_count += 1
            return published_count

        published = threads.submit(publish)
        try:
            operator.run(url + add)
            assert "follower" not in operator.run(status)
            for number in (2, 3):
                operator.start(f"{settings}{peers}FALCONQ_NODE_ID=n{number} FALCONQ_HTTP_ADDRESS=10.0.0.{number}:8080")
            wait_for("both new nodes are followers", lambda: operator.run(status).count("follower") == 2)
        finally:
            has_grown.set()
        expected = ["before the backup", *range(published.result())]
        assert len(expected) > 1

    kill(first)
    shutil.rmtree(tmp_path / "n1")
    with client_of(all_urls) as client:
        assert stored(client) == expected
    operator.start(settings + peers)
    with client_of(url) as client:
        assert stored(client) == expected
