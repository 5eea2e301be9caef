"""Commands and successors that run in a node's own environment, as they do in its container."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from falconq_cluster.server.storage.lock import DirectoryLock
from tests.certificates import Authority
from tests.cluster.support.operated_shards import sharded
from tests.cluster.support.processes import free_ports, node_environment
from tests.cluster.support.waiting import DEADLINE_SECONDS, until

FALCONQ = [sys.executable, "-m", "falconq_cluster"]


async def test_a_command_uses_the_address_authority_and_token_of_its_node(tmp_path):
    http_port, admin_port = free_ports(2)
    tls = Authority().write(tmp_path / "tls", "n1", "localhost")
    (tmp_path / "token").write_text("the-new-admin-token-of-this-test the-old-admin-token-of-this-test\n")
    settings = {
        "data_dir": tmp_path / "data",
        "http_address": f"127.0.0.1:{http_port}",
        "admin_address": f"localhost:{admin_port}",
        "admin_token_file": tmp_path / "token",
        "raft_ca_file": tls.ca_file,
        **{f"{port}_cert_file": tls.cert_file for port in ("http", "raft")},
        **{f"{port}_key_file": tls.key_file for port in ("http", "raft")},
    }

    def falconq(*words, **more):
        environment = node_environment(settings | more) | {"XDG_CONFIG_HOME": str(tmp_path)}
        return subprocess.run([*FALCONQ, *words], env=environment, capture_output=True, text=True, check=False)

    async def is_ready():
        return (await asyncio.to_thread(falconq, "ready")).returncode == 0

    with subprocess.Popen([*FALCONQ, "serve"], env=node_environment(settings)) as node:  # noqa: ASYNC220
        try:
            await until("the node is ready", is_ready)
            token = falconq("token", "create", "reader", "--role", "metrics")
            assert token.returncode == 0, token.stderr
            assert falconq("publish", "orders", "hello").returncode == 0
            assert falconq("publish", "orders", "hello", token=token.stdout.strip()).returncode == 65
            named = falconq("topic", "list", "--url", f"https://localhost:{admin_port}", ca_file=tls.ca_file)
            assert "requires a token" in named.stderr, "the node's token is not sent to an address that the user names"
        finally:
            node.kill()


@pytest.mark.parametrize("is_released", [True, False])
async def test_a_starting_node_waits_for_its_predecessor_to_release_the_data(make_cluster, is_released):
    cluster = make_cluster(count=1)
    node = cluster["n1"]
    node.settings["lock_wait_ms"] = int(DEADLINE_SECONDS * 1000) if is_released else 200
    node.data.mkdir()

    async def has_opened_the_lock():
        return await asyncio.to_thread(lambda: any(path.resolve().name == "lock" for path in _open_files(node)))

    with DirectoryLock(node.data):
        node.start()
        if not is_released:
            assert await asyncio.to_thread(node.wait) == 78
            assert "in use by another process" in node.log.read_text()
            return
        await until("the node waits for the lock", has_opened_the_lock)
    await cluster.wait_ready()


def _open_files(node):
    return Path(f"/proc/{node.process.pid}/fd").iterdir()


async def test_balance_spreads_leaders_over_the_machines_that_members_report(tmp_path, http):
    with sharded(tmp_path, http) as cluster:
        for name in ("shard-0", "shard-1"):
            shard = cluster.make(name, count=2)
            for node in shard.nodes.values():
                node.settings["host_name"] = f"machine-{node.name}"
            shard.start()
        await cluster["shard-0"].wait_ready()
        await cluster.until_ok("POST", "/v1/shards", {"name": "shard-1"})
        await cluster["shard-1"].wait_ready()
        await cluster.wait_members()

        async def planned():
            for name in cluster.clusters:
                await cluster.run("cluster", "transfer", "n1", "--shard", name)
            return json.loads((await cluster.run("shard", "balance", "--dry-run", "--json")).stdout)["leaders"]

        # Every address is 127.0.0.1, so only the reports tell the machines apart.
        assert list((await until("a transfer is planned", planned)).values()) == ["n2"]
