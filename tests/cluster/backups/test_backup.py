"""A backup of a serving cluster is restored, and everything that it promises is there."""

import asyncio
import os
import pty
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from falconq_cluster.client import Client
from tests.cluster.support.clients import Http, Publishers
from tests.cluster.support.harness import Cluster
from tests.cluster.support.ledger import Ledger
from tests.cluster.support.processes import node_environment
from tests.cluster.support.single import single_node
from tests.cluster.support.timed_scenarios import ms_of
from tests.cluster.support.waiting import DEADLINE_SECONDS, wait_for


def download(url: str, file: Path) -> int:
    """As the guide says it; the log index of the file."""
    command = ["curl", "--silent", "--show-error", "--fail", "--dump-header", "-", url, "-o", str(file)]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=120)
    return next(int(line.split()[1]) for line in done.stdout.splitlines() if line.startswith("FalconQ-Index:"))


async def take_backup(cluster: Cluster, file: Path) -> int:
    """A follower's backup of all that was acknowledged before the call; its log index."""
    leader = await cluster.leader()
    asked = next(node for node in cluster.nodes.values() if node is not leader)
    return await asyncio.to_thread(download, f"{asked.url}/v1/cluster/backup?consistency=linearizable", file)


@pytest.mark.needs("curl")
@pytest.mark.parametrize("restored_on", [["n2"], ["n1", "n2", "n3"]], ids=["one", "all"])
async def test_what_was_acknowledged_before_a_backup_is_there_after_its_restore(
    make_cluster: Callable[..., Cluster], http: Http, ledger: Ledger, tmp_path: Path, restored_on: list[str]
) -> None:
    cluster = make_cluster()
    cluster.start()
    await cluster.wait_ready()
    nodes, file = list(cluster.nodes.values()), tmp_path / "falconq.backup"
    later = Ledger()
    for number in range(50):
        outcome = await http.publish(nodes[number % 3], "t", ledger.new_payload("m"), ledger=ledger)
        assert outcome.kind == "acknowledged", outcome
    leased = await http.call("POST", f"{nodes[0].url}/v1/topics/t/consumers/c/pull", json={"max": 5})
    ids = [delivery["lease"]["id"] for delivery in leased.body["deliveries"]]
    await http.call("POST", f"{nodes[1].url}/v1/topics/t/consumers/c/ack", json={"ack": ids[:3]})
    async with Publishers(http, nodes, later, topic="later", count=4, pace_seconds=0.01) as publishers:
        await publishers.acknowledged_after(time.monotonic())
        index = await take_backup(cluster, file)
    checked = cluster.cli("backup", "check", str(file))
    assert checked.returncode == 0, checked
    assert f"up to index {index}, " in checked.stdout
    before = (await cluster.view(cluster["n1"]) or {})["clusterID"]
    assert set((await cluster.terminate_all()).values()) == {0}
    for node in nodes:
        verified = cluster.cli("node", "verify", str(node.data))
        assert verified.returncode == 0, verified

    for node in nodes:
        node.wipe()
    for name in restored_on:
        done = cluster.cli("node", "restore", str(file), "--data-dir", str(cluster[name].data))
        assert done.returncode == 0, done
    cluster.start()
    await cluster.wait_ready()
    assert (await cluster.view(cluster["n3"]) or {})["clusterID"] not in ("", before)
    await cluster.verify(ledger, "t")
    consumer = (await http.call("GET", f"{cluster['n3'].url}/v1/topics/t/consumers/c")).body
    assert (consumer["inFlight"] + consumer["returned"], consumer["lag"]["low"]) == (2, 45)
    assert (await http.publish(cluster["n1"], "t", ledger.new_payload("after"), ledger=ledger)).kind == "acknowledged"
    await cluster.verify(ledger, "t")


@pytest.mark.needs("curl")
async def test_a_file_that_was_cut_off_is_not_restored(
    make_cluster: Callable[..., Cluster], http: Http, ledger: Ledger, tmp_path: Path
) -> None:
    cluster = make_cluster()
    cluster.start()
    await cluster.wait_ready()
    await http.publish(cluster["n1"], "t", ledger.new_payload("m"), ledger=ledger)
    file = tmp_path / "falconq.backup"
    await take_backup(cluster, file)
    await cluster.terminate_all()
    os.truncate(file, os.path.getsize(file) - 10)  # noqa: ASYNC240, PTH202 (of a small file)
    cluster["n1"].wipe()
    refused = cluster.cli("node", "restore", str(file), "--data-dir", str(cluster["n1"].data))
    assert refused.returncode == 78, refused
    assert "breaks off at byte" in refused.stderr
    cluster.start()
    await cluster.wait_ready()
    await cluster.verify(ledger, "t")


@pytest.mark.needs("curl")
def test_schedules_and_rates_go_on_from_a_restored_backup(tmp_path):
    file = tmp_path / "falconq.backup"
    with single_node(tmp_path) as node, Client(node.url, timeout_s=DEADLINE_SECONDS) as client:
        client.put_topic("t")
        client.put_consumer("t", "daily", {"rate": {"messages": 1, "perMs": 86_400_000}})
        client.put_schedule("t", "tick", "tick", every_ms=1000)
        hourly = client.put_schedule("t", "hourly", "hourly", every_ms=3_600_000)
        assert client.pull("t", "daily", wait_ms=20_000)
        download(f"{node.url}/v1/cluster/backup", file)
        before = client.schedule("t", "tick").runs["published"]
        wait_for("the schedule has run since", lambda: client.schedule("t", "tick").runs["published"] > before)
        node.kill()
        node.wipe()
        restored = Cluster.cli("node", "restore", str(file), "--data-dir", str(node.data))
        assert restored.returncode == 0, restored
        node.start()
        assert client.schedule("t", "hourly", fresh=True).next_run_at == hourly.next_run_at
        wait_for("the schedule runs again", lambda: client.schedule("t", "tick").runs["published"] > before + 1)
        assert not client.pull("t", "daily")
        published_count = client.pause_schedule("t", "tick").runs["published"]
        times_ms = [ms_of(each.header("falconq-scheduled-at")) for each in client.pull("t", "all", count=400)]
    assert times_ms == [times_ms[0] + 1000 * number for number in range(published_count)]


@pytest.mark.needs("curl")
def test_a_keys_limits_hold_after_a_restored_backup(tmp_path):
    file = tmp_path / "falconq.backup"
    with single_node(tmp_path) as node, Client(node.url, timeout_s=DEADLINE_SECONDS) as client:
        limit = client.limit_key("t", "acme", max_in_flight=2, rate="100/s,burst=10")
        download(f"{node.url}/v1/cluster/backup", file)
        client.limit_key("t", "acme")
        node.kill()
        node.wipe()
        restored = Cluster.cli("node", "restore", str(file), "--data-dir", str(node.data))
        assert restored.returncode == 0, restored
        node.start()
        assert client.key_limit("t", "acme") == limit
        for number in range(5):
            client.publish("t", number, partition_key="acme")
        assert len(client.pull("t", count=5)) == 2


def test_a_backup_shows_its_megabytes_on_a_terminal_and_nowhere_else(tmp_path: Path) -> None:
    with single_node(tmp_path) as node, Client(node.url, timeout_s=60) as client:
        for _ in range(5):
            client.publish("t", os.urandom(250_000).hex())
        command = [sys.executable, "-m", "falconq_cluster", "cluster", "backup", "-", "--url", node.url]
        environment = node_environment({})
        piped = subprocess.run(command, env=environment, capture_output=True, check=True, timeout=120)
        terminal, theirs = pty.openpty()
        with os.fdopen(terminal, "rb", buffering=0) as screen:
            with os.fdopen(theirs, "wb") as errors:
                subprocess.run(
                    command, env=environment, stdout=subprocess.DEVNULL, stderr=errors, check=True, timeout=120
                )
            shown = b""
            with suppress(OSError):  # So a terminal ends.
                while part := screen.read(1024):
                    shown += part
    assert piped.stderr == b""
    assert shown.endswith(b"\r2 MB \r")
