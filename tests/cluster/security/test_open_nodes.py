"""A node without tokens is hard to reach by accident: under a foreign name, or if its cluster has required tokens."""

import asyncio
import sys

import pytest
import urllib3

from falconq_cluster.client import AsyncClient
from falconq_cluster.common.errors import EXIT_CONFIGURATION
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.shards import running_shards
from tests.cluster.support.single import single_node
from tests.cluster.support.sqs import open_endpoints, refused, sqs_address, sqs_client, sqs_url
from tests.cluster.support.waiting import DEADLINE_SECONDS, until
from tests.deploy.tools import run
from tests.history import LAST_RELEASE

ADMIN = "the-admin-token-of-these-tests"
AUTHORIZED = {"Authorization": f"Bearer {ADMIN}"}
ROUTES = (
    ("POST", "/topic/orders/publish"),
    ("GET", "/topic/orders/consume?consumerID=c"),
    ("GET", "/topic/orders/peek"),
    ("GET", "/topics"),
    ("POST", "/v1/topics/orders/messages"),
    ("POST", "/v1/topics/orders/consumers/c/pull"),
    ("GET", "/v1/topics/orders/consumers/c/events"),
    ("GET", "/v1/cluster/backup"),
)


def code_of(url, method, path, **headers):
    """Returns the code of the response's error, or None if it is a success."""
    body = {"message": 1} if path.endswith(("publish", "messages")) else None
    with urllib3.PoolManager(retries=False) as pool:
        response = pool.request(method, url + path, json=body, headers=headers, preload_content=False)
        code = None if response.status < 300 else response.json()["code"]
        response.close()
    return code


@pytest.mark.parametrize("token", [None, ADMIN])
def test_a_node_without_tokens_refuses_a_foreign_name_from_every_client(tmp_path, token):
    settings = {"insecure": True, "sqs_address": sqs_address()} | ({"admin_token": token} if token else {})
    with single_node(tmp_path, token=token, **settings) as node:
        own = AUTHORIZED if token else {}
        for method, path in ROUTES:
            assert code_of(node.url, method, path, Host="falconq-0:8080", **own) is None
            assert code_of(node.url, method, path, Host="evil.example", **own) == (None if token else "unknown_host")
        for probe in ("/livez", "/readyz"):
            assert code_of(node.url, "GET", probe, Host="evil.example") is None
        listed = urllib3.request("GET", f"{sqs_url(node)}/?Action=ListQueues", headers={"Host": "evil.example"})
        assert (listed.status, b"http_hosts" in listed.data) == (403, token is None)


async def test_a_member_without_the_admin_token_serves_nobody_while_tokens_are_turned_on(make_cluster):
    cluster = make_cluster()
    open_endpoints(cluster)
    cluster.start()
    await cluster.wait_ready()

    async def codes(node):
        return {await asyncio.to_thread(code_of, node.url, *route) for route in ROUTES}

    async def is_closed(node):
        return await asyncio.to_thread(code_of, node.url, "GET", "/topics") == "not_ready"

    urls, lacking = [node.url for node in cluster.running], cluster.running
    async with AsyncClient(urls, token=ADMIN, timeout_s=DEADLINE_SECONDS) as client:
        await client.publish("orders", "before")
        while lacking:
            node = lacking.pop()
            await asyncio.to_thread(node.terminate)
            await client.publish("orders", f"while {node.name} is down")
            node.settings["admin_token"] = ADMIN
            node.start()
            await cluster.wait_ready()  # A rolling restart goes on only while all members are ready.
            assert await codes(node) == {"unauthenticated"}
            for other in lacking:
                await until(f"{other.name} refuses clients", lambda other=other: is_closed(other))
                assert await codes(other) == {"not_ready"}
                with refused("ServiceUnavailable", 503):
                    await asyncio.to_thread(sqs_client(sqs_url(other)).list_queues)
            await client.publish("orders", f"after {node.name}")
        assert (await client.topic("orders", fresh=True)).stored_count == 7
        assert [len(each.members) for each in (await client.shards()).shards] == [3]

    # No member can restart without the setting, not even alone.
    nodes = cluster.running
    cluster.kill_all()
    await refuses_to_start_without_token(nodes[0])


async def refuses_to_start_without_token(node):
    node.kill()
    node.settings.pop("admin_token", None)
    node.start()
    assert await asyncio.to_thread(node.wait) == EXIT_CONFIGURATION
    assert "--allow-anonymous" in node.log_tail()


async def code_of_topics(node):
    return await asyncio.to_thread(code_of, node.url, "GET", "/topics")


async def test_tokens_are_turned_off_one_node_at_a_time_and_stay_off(make_cluster):
    cluster = make_cluster(admin_token=ADMIN)
    cluster.start()
    await cluster.wait_ready()
    nodes = cluster.running
    for node in nodes:
        await asyncio.to_thread(node.terminate)
        node.settings = {"allow_anonymous": True}
        node.start()
        await cluster.wait_ready()
        if node is not nodes[-1]:
            assert await code_of_topics(node) == "not_ready"

    async def are_open():
        return {await code_of_topics(node) for node in nodes} == {None}

    await until("all members let everybody in", are_open)
    cluster.kill_all()
    for node in nodes:
        node.settings = {}
        node.start()
    await cluster.wait_ready()
    assert await are_open()


async def test_a_member_that_never_had_the_token_remembers_that_another_requires_it(make_cluster):
    cluster = make_cluster()
    cluster["n1"].settings["admin_token"] = ADMIN
    cluster.start()
    await cluster.wait_ready()
    assert await code_of_topics(cluster["n2"]) == "not_ready"
    cluster.kill_all()
    await refuses_to_start_without_token(cluster["n2"])


async def test_a_node_with_only_stored_tokens_serves_them_and_stays_closed_when_the_last_is_revoked(make_cluster):
    cluster = make_cluster(count=1, admin_token=ADMIN)
    node, secret = cluster["n1"], "the-secret-of-the-operator"
    node.start()
    async with AsyncClient(node.url, token=ADMIN, timeout_s=DEADLINE_SECONDS) as client:
        await client.create_token("operator", ["admin"], secret=secret)
    await asyncio.to_thread(node.terminate)
    node.settings = {}
    node.start()
    async with AsyncClient(node.url, token=secret, timeout_s=DEADLINE_SECONDS) as client:
        await client.publish("orders", 1)
        await client.revoke_token("operator")
    assert await code_of_topics(node) == "not_ready"


async def test_a_backup_remembers_tokens_and_the_last_release_ignores_that(make_cluster, tmp_path):
    cluster = make_cluster(count=1, admin_token=ADMIN)
    node, backup = cluster["n1"], str(tmp_path / "cluster.backup")
    node.start()
    await cluster.wait_ready()
    old = earlier_release(LAST_RELEASE, tmp_path).environment | {"FALCONQ_TOKEN": ADMIN}
    run(sys.executable, "-m", "falconq_cluster", "cluster", "backup", backup, "--url", node.url, **old)
    node.kill()
    node.wipe()
    assert cluster.cli("node", "restore", backup, "--data-dir", str(node.data)).returncode == 0
    await refuses_to_start_without_token(node)


async def test_a_member_rolls_back_to_the_last_release_and_keeps_its_note(make_cluster, tmp_path):
    cluster, old = make_cluster(admin_token=ADMIN), earlier_release(LAST_RELEASE, tmp_path).environment
    for node in cluster.nodes.values():
        node.start(**old)
    await cluster.wait_ready()
    node = cluster["n1"]
    for environment in ({}, old):
        await asyncio.to_thread(node.terminate)
        node.start(**environment)
        await cluster.wait_ready()
        assert await code_of_topics(node) == "unauthenticated"
    await refuses_to_start_without_token(node)


async def test_a_shard_without_the_admin_token_serves_nobody_while_the_first_requires_tokens(tmp_path, http):
    async with running_shards(tmp_path, http, 1, 1, admin_token=ADMIN) as shards:
        await shards.place(orders="shard-1")
        node = shards.node("shard-1")
        await refuses_to_start_without_token(node)
        node.settings["allow_anonymous"] = True
        node.start()
        await shards["shard-1"].wait_ready()

        async def is_closed():
            return "shard-0 requires tokens" in (await http.get(node, "/topic/orders/peek")).body.get("detail", "")

        await until("the shard refuses clients", is_closed)
