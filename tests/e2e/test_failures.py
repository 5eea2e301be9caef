"""The dashboard shows a consumer that nacks everything and an SQS queue's dead letters, also with tokens and shards."""

import asyncio

import pytest
from playwright.async_api import expect

from falconq_cluster.client import Nack
from tests.cluster.support.sqs import Queue
from tests.cluster.support.waiting import wait_for
from tests.e2e.browser import findings, opened, shared_loop
from tests.e2e.visits import confirm, visited

pytestmark = [shared_loop, pytest.mark.parametrize("is_secured", [False, True], ids=["plain", "tokens-and-shards"])]

MARKUP = "PaymentError: <img src=x onerror=alert(1)> was declined"


def with_dead_letters(sqs, *bodies):
    queue = Queue(sqs, "uploads", VisibilityTimeout=120, RedrivePolicy=Queue(sqs, "uploads-dlq").as_target())
    for body in bodies:
        queue.send(body)
    wait_for("the queue is empty", lambda: not queue.receive(VisibilityTimeout=0) and queue.counts() == (0, 0, 0))
    return queue


async def test_a_failing_consumer_and_the_dead_letters_of_a_queue_are_shown(browser, tmp_path, is_secured):
    async with visited(browser, tmp_path, is_secured, "payments", "uploads", "uploads-dlq") as visit:
        page, client = visit.page, visit.client

        async def nack(count):
            jobs = await client.pull("payments", "charge", count=count)
            await client.settle("payments", "charge", nack=[Nack(job.lease.id, 0, error=MARKUP) for job in jobs])

        def tile(name):
            return page.locator(f".tile[data-key='{name}']")

        queue = await asyncio.to_thread(with_dead_letters, visit.sqs, "first upload", "second upload", "third upload")
        await client.put_topic("payments", {"maxDeliveries": 2})
        await client.put_consumer("payments", "charge")
        await opened(page, visit.url, "#/topics/uploads")
        await expect(page.locator(".title")).to_contain_text("SQS queue")
        await expect(page.locator(".title")).to_contain_text("visibility timeout 2 min")
        await expect(page.locator(".tabs .badge")).to_have_text("3")

        # Nothing has become a dead letter yet, so only the nacks can tell.
        await page.get_by_role("link", name="Overview").first.click()
        worst = page.locator("section[aria-label^=Topics] tbody")
        await expect(worst).to_contain_text("payments")
        await client.publish_batch("payments", list(range(20)))
        await nack(20)
        await expect(worst.locator("tr").first).to_contain_text("paymentsFailing")
        await expect(worst).not_to_contain_text("uploads-dlq")
        await expect(tile("Need attention").locator("b")).to_have_text("2")
        await expect(worst.locator("tr", has_text="uploads")).to_contain_text("New dead jobs")
        await page.screenshot(path=tmp_path / "overview.png")
        if is_secured:
            await page.get_by_role("link", name="Shards").click()
            await expect(page.locator("tr[data-key=shard-0] [data-label='Need attention']")).to_have_text("0")
            await page.screenshot(path=tmp_path / "shards.png")
            await page.locator("tr[data-key=shard-1]").get_by_role("link", name="2 topics").click()
        await page.get_by_role("link", name="payments", exact=True).click()
        await expect(page.locator(".notice")).to_contain_text("Most of its recent deliveries have failed")
        await expect(tile("Failures")).to_contain_text("20 in all")
        await expect(page.locator("section[aria-label='Last errors'] tbody")).to_contain_text(MARKUP)
        if is_secured:
            assert await findings(page) == []
        await page.screenshot(path=tmp_path / "consumer.png")

        await nack(1)
        await (await client.pull("payments", "charge"))[0].reject("no such card")
        await opened(page, visit.url, "#/topics/payments/dead")
        await expect(page.locator("[data-label='Last error']")).to_have_text([MARKUP, f"no such card: {MARKUP}"])
        await page.screenshot(path=tmp_path / "dead-letters.png")

        await opened(page, visit.url, "#/topics/uploads/settings")
        await expect(page.locator("section[aria-label='SQS attributes']")).to_contain_text("VisibilityTimeout120")
        await page.get_by_label("dedupeWindowMs").fill("1m30s")
        await page.get_by_role("button", name="Save changes").click()
        await expect(page.locator("#toast")).to_contain_text("Saved")
        assert (await client.topic("uploads")).settings["dedupeWindowMs"] == 90_000

        await page.get_by_role("link", name="Dead").click()
        await page.locator("tr", has_text="second upload").locator("th a").click()
        await expect(page.get_by_role("region", name="Content").locator("pre")).to_have_text('"second upload"')
        await page.screenshot(path=tmp_path / "queue.png")
        await page.go_back()
        await page.locator("tr", has_text="second upload").get_by_role("checkbox").check()
        await page.get_by_role("button", name="Retry now").click()
        await confirm(page, "Retried 1 job.")
        await expect(page.locator("[data-label=Message]")).to_have_text(['"first upload"', '"third upload"'])
        assert await asyncio.to_thread(queue.bodies) == ["second upload"]
        await page.get_by_role("button", name="Retry all").click()
        await page.get_by_label("Maximum number").fill("1")
        await confirm(page, "Retrying 1 job.")
        assert await asyncio.to_thread(queue.bodies, WaitTimeSeconds=20) == ["first upload"]

        # A redrive takes messages from the dead-letter queue, which must not count as a worker that falls behind.
        await page.get_by_role("link", name="Overview").first.click()
        await expect(tile("Dead").locator("b")).to_have_text("3")
        await expect(worst).not_to_contain_text("uploads-dlq")
