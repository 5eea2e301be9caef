"""Clients reach three nodes through the nginx configuration of docs/operate/proxies.md, or directly."""

import re
from contextlib import aclosing

import aiohttp

from falconq_cluster.client import AsyncClient
from tests.cluster.support.impatient import assert_abandoned_pull_takes_nothing
from tests.cluster.support.nginx import nginx
from tests.cluster.support.pages import fenced
from tests.cluster.support.waiting import DEADLINE_SECONDS, until


async def test_the_configuration_serves_clients_streams_and_pages(make_cluster, tmp_path):
    cluster = make_cluster(long_poll_ms_max=60_000)
    cluster.start()
    await cluster.wait_ready()
    text, _ = (text for language, text in fenced("operate/proxies.md", cluster) if language == "nginx")
    upstream, locations = re.fullmatch(r"(.*)server \{\s*listen 8080;(.*)\}\s*", text, re.DOTALL).groups()
    with nginx(tmp_path, [], locations, http=upstream) as url:
        async with AsyncClient(url, timeout_s=DEADLINE_SECONDS) as client:
            results = await client.publish_batch("large", ["x" * 500_000] * 4)
            assert [each.offset for each in results] == [0, 1, 2, 3]
            await client.publish("jobs", "first")
            async with aclosing(client.events("jobs", "board")) as events:
                assert (await anext(events)).message == "first"
                await client.publish("jobs", "second")
                assert (await anext(events)).message == "second"
        page = {"Origin": url, "User-Agent": "Mozilla/5.0"}
        async with (
            aiohttp.ClientSession() as browser,
            browser.post(f"{url}/v1/topics/large/purge", headers=page) as got,
        ):
            assert got.status == 200
        await assert_abandoned_pull_takes_nothing(cluster, url)


async def test_a_client_that_has_all_addresses_moves_to_the_leader(cluster):
    for _ in range(5):  # Each client starts at a random node.
        async with AsyncClient([node.url for node in cluster.nodes.values()], timeout_s=DEADLINE_SECONDS) as client:

            async def is_at_the_leader(client=client):
                view = await client.cluster()
                return view.node == view.leader

            await until("the client is at the leader", is_at_the_leader)
