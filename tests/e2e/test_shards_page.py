"""The dashboard of a cluster with several shards."""

import re

from playwright.async_api import expect

from falconq_cluster.client import AsyncClient
from tests.cluster.support.clients import Http
from tests.cluster.support.operated_shards import sharded
from tests.e2e.browser import browsing, findings, opened, shared_loop

pytestmark = shared_loop


async def test_shards_appear_only_once_there_are_several_and_each_can_be_shown(browser, tmp_path):
    async with Http() as http:
        with sharded(tmp_path, http) as cluster:
            await cluster.form(1)
            url = cluster.node("shard-0").url
            async with browsing(browser, url) as (page, complaints), AsyncClient(url) as client:
                await client.publish("mail", 1)
                await opened(page, url)
                assert "shard" not in (await page.locator("body").inner_text()).lower()

                for name, is_open in (("shard-1", False), ("shard-2", True)):
                    cluster.make(name).start()
                    await cluster.add(name, is_open=is_open)
                cluster.make("shard-3").start()
                await client.place_family("shop", "shard-1")
                await client.publish_batch("shop.orders", list(range(1200)))
                await page.get_by_role("link", name="Shards").click()
                await expect(page.locator("tr[data-key=shard-1]")).to_contain_text(re.compile("Serving.*1,200"))
                await expect(page.get_by_text("falconq shard add shard-3")).to_be_visible()

                await page.get_by_role("link", name="shard-2").click()
                await expect(page.get_by_text("0 topics on 1 node of shard-2")).to_be_visible()
                await page.goto(f"{url}/dashboard#/topics/shop.orders")
                await page.evaluate("sessionStorage.clear()")
                await page.reload()
                await expect(page.locator("header")).to_contain_text("Showing shard-1")
                await expect(page.locator(".tile[data-key=Stored]")).to_contain_text("1,200")

                cluster["shard-1"].kill_all()
                await expect(page.get_by_role("alert")).to_contain_text("shard-1", ignore_case=True)
                await page.get_by_role("link", name="Shards").click()
                await expect(page.locator("tr[data-key=shard-1]")).to_contain_text("No response")
                await expect(page.locator(".health")).to_have_text("Degraded")
                assert await findings(page) == []
                await page.screenshot(path=tmp_path / "shards.png")
    assert [text for text in complaints.console if "the server responded with a status of" not in text] == []
