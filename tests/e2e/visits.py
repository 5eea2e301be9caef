"""A visit of the dashboard on one open node, or with a token on two shards."""

import asyncio
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from types import SimpleNamespace

from playwright.async_api import expect

from falconq_cluster.client import AsyncClient
from tests.cluster.support.clients import Http
from tests.cluster.support.shards import started_shards
from tests.cluster.support.sqs import sqs_client, sqs_url
from tests.cluster.support.waiting import until
from tests.e2e.browser import browsing

ADMIN = "the-admin-token-of-these-tests-0123456789"


async def wait_until_counting(shards, token):
    """A node counts failures and dead letters from its first sample on, which a busy machine may delay."""
    ready_at, headers = datetime.now(UTC), {"Authorization": f"Bearer {token}"} if token else {}

    async def has_sampled(node):
        report = await http.call("GET", f"{node.url}/v1/cluster/activity", headers=headers)
        return datetime.fromisoformat(report.body["readAt"]) > ready_at

    async with Http() as http:
        for name in shards.clusters:
            await until(f"{name} has taken a sample", partial(has_sampled, shards.node(name)))


@asynccontextmanager
async def visited(browser, directory, is_secured, *families):
    """Provides a page, a client and an SQS client. If the cluster is secured, the families live in another shard."""
    counts, admin = ((1, 1), ADMIN) if is_secured else ((1,), None)
    settings = {"admin_token": admin} if admin else {}
    shards = await asyncio.to_thread(started_shards, directory, *counts, has_sqs=True, **settings)
    try:
        await wait_until_counting(shards, admin)
        url, keys = shards.node().url, ("any", "any")
        async with browsing(browser, url) as (page, complaints), AsyncClient(url, token=admin) as client:
            if is_secured:
                for family in families:
                    await client.place_family(family, "shard-1")
                token = await client.create_token("operator", ["consume", "manage", "publish"])
                keys = token.keys.access_key_id, token.keys.secret_access_key
                await page.add_init_script(f"sessionStorage.setItem('falconq-token', '{token.token}')")
            yield SimpleNamespace(url=url, page=page, client=client, sqs=sqs_client(sqs_url(shards.node()), keys=keys))
    finally:
        shards.close()
    assert [text for text in complaints.console if "the server responded with a status of 4" not in text] == []


async def confirm(page, toast):
    await page.click("dialog[open] button.primary")
    await expect(page.locator("#toast")).to_contain_text(toast)
