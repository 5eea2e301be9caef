"""`falconq dev up`: it starts nothing on ports of others, and a killed node comes back."""

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from falconq_cluster.cli.dev.cluster import SHARD_PORT_OFFSET
from falconq_cluster.server.raft.snapshots.backup import TOKENS_FILE
from tests.cluster.support.processes import free_ports
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for
from tests.deploy.tools import running
from tests.plain_http import call

ROOT = Path(__file__).parents[3]
OK = 200
PID = re.compile(r"127\.0\.0\.1:\d+ +│ +(\d+) +│")


def free_run(*offsets: int) -> int:
    """Returns a port from which all of these offsets are free."""
    while True:
        (port,) = free_ports(1)
        with ExitStack() as stack, suppress(OSError):
            for offset in offsets:
                stack.enter_context(socket.create_server(("127.0.0.1", port + offset)))
            return port


class LocalNode:
    """A local cluster of one node, in its own process."""

    def __init__(self, directory: Path, count: int = 1) -> None:
        self.http_port, raft_port = free_run(0, 1), free_run(0, 1, SHARD_PORT_OFFSET, SHARD_PORT_OFFSET + 1)
        self.output = directory / "up.log"
        self.command = [sys.executable, "-m", "falconq_cluster", "dev", "up", "--nodes", str(count)]
        self.command += ["--data-dir", os.path.relpath(directory / "data")]
        self.command += ["--http-port", str(self.http_port), "--raft-port", str(raft_port)]
        self.environment = {**os.environ, "PYTHONPATH": str(ROOT), "COLUMNS": "120"}

    @property
    def text(self) -> str:
        return self.output.read_text()

    def is_ready(self) -> bool:
        return call("GET", self.http_port, "/readyz").status == OK

    @contextmanager
    def up(self, *flags: str) -> Iterator[subprocess.Popen[bytes]]:
        with self.output.open("wb") as file:
            process = subprocess.Popen([*self.command, *flags], stdout=file, stderr=file, env=self.environment)
        try:
            wait_for("the cluster is up", lambda: process.poll() is not None or "Ctrl-C stops" in self.text)
            assert process.poll() is None, self.text
            yield process
        finally:
            if process.poll() is None:
                process.send_signal(signal.SIGINT)
            process.wait(DEADLINE_SECONDS)

    def kill_node(self) -> None:
        found = PID.search(self.text)
        assert found is not None, self.text
        os.kill(int(found[1]), signal.SIGKILL)


def test_a_second_local_cluster_on_the_same_ports_starts_nothing_and_says_whose_they_are(tmp_path: Path) -> None:
    node = LocalNode(tmp_path)
    with node.up():
        second = subprocess.run(
            [*node.command, "--demo"], env=node.environment, capture_output=True, text=True, check=False
        )
        assert second.returncode == 1
        assert (
            f"Nothing was started: port {node.http_port} is taken by n1 of a cluster that already runs" in second.stdout
        )
        assert call("GET", node.http_port, "/topics").body == {"topics": []}


def test_data_that_has_required_tokens_is_served_only_with_the_option_that_the_refusal_names(tmp_path: Path) -> None:
    node = LocalNode(tmp_path)
    (tmp_path / "data/n1").mkdir(parents=True)
    (tmp_path / "data/n1" / TOKENS_FILE).touch()
    refused = subprocess.run(node.command, env=node.environment, capture_output=True, text=True, check=False)
    assert (refused.returncode, "--allow-anonymous" in refused.stdout) == (1, True)
    with node.up("--allow-anonymous"):
        assert call("GET", node.http_port, "/topics").status == OK


def test_a_wrong_file_starts_no_node(tmp_path: Path) -> None:
    node = LocalNode(tmp_path)
    command = [*node.command, "--apply", ROOT / "tests/inputs/topics-typo.yaml"]
    done = subprocess.run(command, env=node.environment, capture_output=True, text=True, check=False)
    assert (done.returncode, "did you mean partitions?" in done.stderr) == (2, True)
    assert not (tmp_path / "data").exists()


@pytest.mark.needs("curl")
def test_a_file_is_applied_at_the_start_and_the_suggested_commands_work(tmp_path: Path) -> None:
    node, (port,) = LocalNode(tmp_path), free_ports(1)
    with node.up("--sqs-port", str(port), "--apply", str(ROOT / "tests/inputs/queues.yaml")):
        assert call("GET", node.http_port, "/v1/topics/uploads/sqs-queue").body["deadLetterQueue"] == "uploads-dlq"
        lines = node.text.partition("in another terminal:")[2].partition("falconq top")[0]
        done = subprocess.run(["bash", "-ec", lines], capture_output=True, text=True, check=True)
        assert done.stdout.endswith('"hello"\n"newsletter"\n')
        assert f"aws --endpoint-url http://127.0.0.1:{port} sqs create-queue" in node.text
        assert call("GET", port, "/readyz").status == OK


def test_a_killed_node_comes_back_by_itself_when_asked_to(tmp_path: Path) -> None:
    node = LocalNode(tmp_path)
    node.environment["FALCONQ_AUTO_CREATE"] = "false"
    with node.up("--restart"):
        assert "ignore FALCONQ_AUTO_CREATE" in node.text
        # What stands last is seen first.
        assert node.text.splitlines()[-2] == f"Dashboard: http://127.0.0.1:{node.http_port}/dashboard"
        node.kill_node()
        wait_for("it was started again", lambda: "n1 was started again" in node.text)
        assert "n1 ended: killed by SIGKILL" in node.text
        wait_for("it serves again", node.is_ready)


def test_the_printed_line_brings_a_killed_node_back_from_any_directory(tmp_path: Path) -> None:
    node = LocalNode(tmp_path)
    with node.up() as up:
        node.kill_node()
        assert up.wait(DEADLINE_SECONDS) == 1
    line = next(line for line in node.text.splitlines() if " serve --node-id n1 " in line)
    assert Path(line.split("--data-dir ")[1].split()[0]).is_absolute()
    back = subprocess.Popen(
        f"exec {line.strip()}", shell=True, env=node.environment, cwd=tmp_path, stderr=subprocess.DEVNULL
    )
    try:
        wait_for("it serves again", node.is_ready)
    finally:
        back.terminate()
        assert back.wait(DEADLINE_SECONDS) == 0


def test_a_node_that_was_started_by_hand_is_not_reported_as_stopped_nor_offered_as_a_cluster(tmp_path: Path) -> None:
    node = LocalNode(tmp_path, 2)
    with ExitStack() as stack:
        with node.up():
            node.kill_node()
            wait_for("the command is printed", lambda: " serve --node-id n1 " in node.text)
            line = next(line for line in node.text.splitlines() if " serve --node-id n1 " in line)
            stack.enter_context(running(shlex.split(line), env=node.environment))
            wait_for("it serves again", node.is_ready)
        assert f"n1 still runs on port {node.http_port}" in node.text
        assert "All nodes have stopped" not in node.text
        wait_for("it has no leader", lambda: call("GET", node.http_port, "/v1/cluster").body["leader"] is None)
        again = subprocess.run(node.command, env=node.environment, capture_output=True, text=True, check=False)
        assert (again.returncode, "still runs without a majority: stop it" in again.stdout) == (1, True)


def test_a_local_cluster_gets_a_second_shard_and_keeps_it_over_a_restart(tmp_path: Path) -> None:
    local = LocalNode(tmp_path)
    with local.up():
        assert call("POST", local.http_port, "/topic/old/publish", {"message": 1}).status == OK
    assert "shard-0" not in local.text
    for count in (1, 2):
        with local.up("--shards", "2"):
            for topic in ("a", "b"):
                assert call("POST", local.http_port, f"/topic/{topic}/publish", {"message": 1}).status == OK
            # The family from before the second shard counts, so the first new one goes to the empty shard.
            assert call("GET", local.http_port, "/v1/families/a").body["shard"] == "shard-1"
            for topic, stored in (("old", 1), ("a", count), ("b", count)):
                peeked = call("GET", local.http_port + 1, f"/topic/{topic}/peek?offset=0&batch=9")
                assert len(peeked.body["messages"]) == stored
        assert "shard-1/n1" in local.text
