"""The dashboard shows a failing consumer and the dead letters of an SQS queue, with tokens and shards."""

from __future__ import annotations

import asyncio

from playwright.async_api import expect

from falconq_cluster.client import AsyncClient
from tests.cluster.shards import started_shards
from tests.cluster.sqs import Queue, sqs_client, sqs_url
from tests.e2e.browser import browsing, findings, opened, shared_loop

pytestmark = shared_loop

ADMIN = "the-admin-token-of-these-tests-0123456789"
MARKUP = "<img src=x onerror=alert(1)> declined"


def kill_one_message(url, keys):
    sqs = sqs_client(url, keys=(keys.access_key_id, keys.secret_access_key))
    queue = Queue(sqs, "uploads", VisibilityTimeout=120, RedrivePolicy=Queue(sqs, "uploads-dlq").as_target())
    queue.send("broken upload")
    while queue.counts() != (0, 0, 0):
        queue.receive(VisibilityTimeout=0)
    return queue


async def test_failures_and_the_dead_letters_of_a_queue_are_shown(browser, tmp_path):
    shards = await asyncio.to_thread(started_shards, tmp_path, 1, 1, has_sqs=True, admin_token=ADMIN)
    try:
        url = shards.node("shard-0").url
        async with browsing(browser, url) as (page, complaints), AsyncClient(url, token=ADMIN) as client:
            for family in ("payments", "uploads", "uploads-dlq"):
                await client.place_family(family, "shard-1")
            token = await client.create_token("operator", ["consume", "manage", "publish"])
            queue = await asyncio.to_thread(kill_one_message, sqs_url(shards.node("shard-0")), token.keys)
            await page.add_init_script(f"sessionStorage.setItem('falconq-token', '{token.token}')")
            await opened(page, url, "#/topics/uploads")
            await expect(page.locator(".title")).to_contain_text("SQS queue")
            await expect(page.locator(".title")).to_contain_text("visibility timeout 2 min")
            await expect(page.locator(".tile[data-key='Dead letters'] > b")).to_have_text("1")

            await client.publish_batch("payments", list(range(20)))
            for job in await client.pull("payments", "charge", count=20):
                await job.reject(MARKUP)
            await page.get_by_role("link", name="Overview").first.click()
            worst = page.locator("section[aria-label^=Consumers] tbody")
            await expect(worst.locator("tr").first).to_contain_text("payments/chargeFailing")
            await expect(worst).not_to_contain_text("uploads-dlq")
            await expect(page.locator(".tile[data-key='Need attention'] > b")).to_have_text("1")
            await expect(page.locator(".tile[data-key='Dead letters'] > b")).to_have_text("21")
            assert await findings(page) == []
            await page.screenshot(path=tmp_path / "overview.png")
            await page.get_by_role("link", name="charge").click()
            await expect(page.locator(".notice")).to_contain_text("Most of its recent deliveries have failed")
            await page.screenshot(path=tmp_path / "consumer.png")

            await opened(page, url, "#/topics/uploads/settings")
            await expect(page.locator("section[aria-label='SQS attributes']")).to_contain_text("VisibilityTimeout120")
            await expect(page.get_by_label("maxWaitMs")).to_have_count(0)
            await page.get_by_label("dedupeWindowMs").fill("1m30s")
            await page.get_by_role("button", name="Save changes").click()
            await expect(page.locator("#toast")).to_contain_text("Saved")
            assert (await client.topic("uploads")).settings["dedupeWindowMs"] == 90_000
            await page.get_by_role("link", name="Dead letters").click()
            await page.get_by_text("broken upload").first.click()
            await page.screenshot(path=tmp_path / "queue.png")
            await page.get_by_role("button", name="Redrive all").click()
            await page.click("dialog[open] button.primary")
            await expect(page.locator("#toast")).to_have_text("Redriving 1 dead letter.")
            assert await asyncio.to_thread(queue.bodies, WaitTimeSeconds=20) == ["broken upload"]
    finally:
        shards.close()
    assert [text for text in complaints.console if "the server responded with a status of 4" not in text] == []
