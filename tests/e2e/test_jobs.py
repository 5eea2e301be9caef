"""With only the dashboard, a stranger finds why one customer's jobs fail among 100,000 others, and retries those."""

import asyncio
import re

import pytest
from playwright.async_api import expect

from tests.cluster.support.clients import Http
from tests.e2e.browser import findings, opened, shared_loop
from tests.e2e.visits import ADMIN, confirm, visited

pytestmark = shared_loop

CUSTOMER = "<b>acme & sons</b>"
ERROR = "SSLError: the certificate of <i>hooks.acme.example</i> has expired"
TRACEBACK = f'  File "shop/webhooks.py", line 31, in <module>\n    post(url)\n{ERROR}'
OTHERS_COUNT, RETRYING_COUNT, OWN_COUNT = 100_000, 2_400, 30
BATCH_SIZE, PULL_SIZE = 10_000, 400
HOUR_MS = 3_600_000


async def fill(call, retrying_count=RETRYING_COUNT):
    """The customer's jobs lie between other customers' that fail for another reason. The rest are waiting."""
    await call("PUT", "", {"maxDeliveries": 10})
    await call("PUT", "/consumers/sender", {})
    keys = [f"customer-{number // 100}" for number in range(OTHERS_COUNT)]
    for number in range(OWN_COUNT):
        keys.insert((number + 1) * (retrying_count // OWN_COUNT) - 1, CUSTOMER)
    batch = [{"message": {"order": number}, "partitionKey": key} for number, key in enumerate(keys)]
    for start in range(0, len(batch), BATCH_SIZE):
        await call("POST", "/messages:batch", batch[start : start + BATCH_SIZE])
    own = {"error": ERROR, "traceback": TRACEBACK}
    while retrying_count:
        pulled = await call("POST", "/consumers/sender/pull", {"max": min(PULL_SIZE, retrying_count)})
        nacks = [
            {"id": job["lease"]["id"], "delayMs": HOUR_MS}
            | (own if job["partitionKey"] == CUSTOMER else {"error": f"Timeout in order {job['message']['order']}"})
            for job in pulled["deliveries"]
        ]
        await call("POST", "/consumers/sender/ack", {"nack": nacks})
        retrying_count -= len(nacks)


async def test_a_job_is_found_by_its_unique_key(browser, tmp_path):
    async with visited(browser, tmp_path, False, "webhooks") as visit, Http() as http:
        page, url = visit.page, f"{visit.url}/v1/topics/webhooks/messages"
        published = await http.call("POST", url, json={"message": 1, "uniqueKey": CUSTOMER})
        await opened(page, visit.url, "#/topics/webhooks/messages")
        await expect(page.get_by_label("Unique key")).to_be_visible()
        await page.get_by_label("Unique key").fill("mistyped")
        await expect(page.locator("main .empty")).to_contain_text("key")
        await page.get_by_label("Unique key").fill(CUSTOMER)
        await page.get_by_role("link", name=f"Open job {published.body['id']}").click()
        await expect(page.get_by_role("heading", name=f"Job {published.body['id']}")).to_be_visible()

        ids = [(await visit.client.publish("webhooks", 1, unique_key="doc", partition_key=key)).id for key in "ab"]
        await opened(page, visit.url, "#/topics/webhooks/messages?unique=doc")
        await expect(page.locator("main .empty")).to_contain_text("name the partition key too")
        await page.get_by_label("Partition key").fill("a")
        await expect(page.get_by_role("link", name=f"Open job {ids[0]}")).to_be_visible()


@pytest.mark.parametrize("is_secured", [False, True], ids=["plain", "tokens-and-shards"])
async def test_a_stranger_finds_why_a_customers_jobs_fail_and_retries_just_those(browser, tmp_path, is_secured):
    async with visited(browser, tmp_path, is_secured, "webhooks") as visit, Http() as http:
        page, headers = visit.page, {"Authorization": f"Bearer {ADMIN}"} if is_secured else {}

        async def call(method, path, body):
            response = await http.call(method, f"{visit.url}/v1/topics/webhooks{path}", json=body, headers=headers)
            assert response.status < 300, response.body
            return response.body

        await fill(call)
        await opened(page, visit.url)
        if is_secured:
            await page.get_by_role("link", name="Shards").click()
            await page.locator("tr[data-key=shard-1]").get_by_role("link", name="1 topic").click()
        await page.get_by_role("link", name="2,400 retrying in webhooks").click()

        # The first page is made short and the second is held back, so that there is a search to stop.
        may_go_on = asyncio.Event()

        async def hold_back(route):
            url = route.request.url
            if "after=" in url:
                await may_go_on.wait()
            await route.continue_(url=url if may_go_on.is_set() else url.replace("max=25", "max=5"))

        await page.route(re.compile("/jobs.*partitionKey="), hold_back)
        await page.get_by_label("Key").fill(CUSTOMER)
        await expect(page.locator(".searching")).to_contain_text(re.compile(r"Searching: \d+ found among [\d,]+"))
        await page.get_by_role("button", name="Stop").click()
        await expect(page.locator(".searching")).to_contain_text("Stopped before the end")
        await page.get_by_role("button", name="Continue").click()
        may_go_on.set()
        await expect(page.locator("[data-label='Last error']")).to_have_text([ERROR] * 25)
        await expect(page.locator("[data-label=Key]")).to_have_text([CUSTOMER] * 25)

        await page.locator("tbody th a").first.click()
        await expect(page.locator("pre")).to_contain_text([ERROR, TRACEBACK])
        await page.screenshot(path=tmp_path / "job.png")
        await page.get_by_role("link", name="All retrying jobs of this key").click()
        await page.get_by_role("button", name="Select all that match").click()
        await expect(page.locator(".selection")).to_contain_text(f"{OWN_COUNT} selected: all that match")
        if is_secured:
            assert await findings(page) == []
        await page.screenshot(path=tmp_path / "jobs.png")
        await page.get_by_role("button", name="Retry now").click()
        await confirm(page, f"Retried {OWN_COUNT} jobs.")

        pulled = await call("POST", "/consumers/sender/pull", {"max": PULL_SIZE})
        retried = [job["partitionKey"] for job in pulled["deliveries"] if job["deliveryCount"] > 1]
        assert retried == [CUSTOMER] * OWN_COUNT
