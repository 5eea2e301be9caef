"""A cluster with a CA of OpenSSL's defaults and an issuer of web tokens upgrades from the last release."""

import asyncio
import sys
import time
from contextlib import asynccontextmanager

import pytest
from aiohttp import web

from falconq_cluster.client import AsyncClient, Client
from falconq_cluster.server.tls import Tls, TlsFiles
from tests.certificates import Authority, OpensslAuthority
from tests.cluster.support.processes import node_environment
from tests.cluster.support.releases import earlier_release
from tests.cluster.support.waiting import DEADLINE_SECONDS, until
from tests.collector import running_collector
from tests.deploy.tools import run
from tests.history import LAST_RELEASE
from tests.issuer import ISSUER, Issuer

ADMIN = "the-admin-token-of-these-tests"

pytestmark = pytest.mark.needs("openssl")


@asynccontextmanager
async def serving_keys(issuer, tls):
    """Yields the URL of the issuer's keys."""

    async def keys(_request):
        return web.Response(body=issuer.file.read_bytes())

    runner = web.ServerRunner(web.Server(keys))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        yield f"https://127.0.0.1:{runner.addresses[0][1]}/keys"
    finally:
        await runner.cleanup()


def url_of(node):
    return f"https://127.0.0.1:{node.http_port}"


def falconq(*arguments, **variables):
    """Runs the command, which must succeed, and returns its output."""
    return run(sys.executable, "-m", "falconq_cluster", *arguments, **variables)


async def test_the_ca_is_trusted_by_clients_commands_and_nodes_through_an_upgrade(make_cluster, tmp_path):
    authority, issuer = OpensslAuthority(tmp_path / "ca"), Issuer(tmp_path / "keys.json")
    ca_file, service = str(authority.ca_file), authority.issue("service")
    tls = Tls(TlsFiles(service.cert_file, service.key_file), lambda: 0).server()
    unrelated = Authority().write(tmp_path / "unrelated", "other")
    old, web_token = earlier_release(LAST_RELEASE, tmp_path), issuer.token(time.time_ns() // 1_000_000)

    async with serving_keys(issuer, tls) as keys_url, running_collector(tls) as collector:
        cluster = make_cluster(admin_token=ADMIN, traces_url=collector.url, traces_ratio=1)
        for node in cluster.nodes.values():
            own = authority.issue(node.name)
            node.settings |= {"http_cert_file": own.cert_file, "http_key_file": own.key_file}
            node.settings |= {"raft_cert_file": own.cert_file, "raft_key_file": own.key_file, "raft_ca_file": ca_file}
            node.settings |= {"jwt_issuer": ISSUER, "jwt_keys": keys_url, "jwt_roles": "sub=app -> publish:orders"}
            node.settings["jwt_keys_ca_file"] = ca_file
            node.start(**old.environment)

        first, *_, last = nodes = cluster.running
        async with AsyncClient(url_of(first), token=ADMIN, ca_file=ca_file, timeout_s=DEADLINE_SECONDS) as operator:
            await until("the old nodes have a leader", lambda: leader_of(operator))

        for node in nodes:
            await asyncio.to_thread(node.terminate)
            variables = {"OTEL_EXPORTER_OTLP_CERTIFICATE": ca_file, "OTEL_BSP_SCHEDULE_DELAY": "100"}
            variables["REQUESTS_CA_BUNDLE"] = str(unrelated.ca_file)
            if node is last:  # It names the issuer's CA in OpenSSL's way.
                variables["SSL_CERT_FILE"] = node.settings.pop("jwt_keys_ca_file")
            node.start(**variables)
            with Client(url_of(node), token=web_token, ca_file=ca_file, timeout_s=DEADLINE_SECONDS) as client:
                await asyncio.to_thread(client.publish, "orders", node.name)

        await until("the collector has spans", lambda: collector.has("apply"))

    # The last command finds its node, its token and its CA as in that node's container.
    of_node = node_environment(first.settings | {"http_address": f"127.0.0.1:{first.http_port}"})
    of_operator = {"FALCONQ_URL": url_of(first), "FALCONQ_TOKEN": ADMIN}
    for variables in (of_operator | {"FALCONQ_CA_FILE": ca_file}, of_operator | {"SSL_CERT_FILE": ca_file}, of_node):
        assert "orders" in falconq("topic", "list", **variables)


async def leader_of(client):
    return (await client.cluster()).leader
