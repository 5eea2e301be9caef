"""The dashboard shows work queues, full topics, waits for room and losses, on a real node."""

import re

import pytest_asyncio
from playwright.async_api import expect

from tests.cluster.support.clients import Http
from tests.cluster.support.full_pipeline import SOURCE, TARGET, dead_letters, full_pipeline
from tests.cluster.support.harness import Cluster
from tests.e2e.browser import browsing, findings, opened, shared_loop

pytestmark = shared_loop


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    async with Http() as http:
        started = Cluster(tmp_path_factory.mktemp("room"), http, count=1)
        try:
            started.start()
            await started.wait_ready()
            yield started
        finally:
            started.close()


@pytest_asyncio.fixture(loop_scope="session")
async def page(browser, cluster):
    async with browsing(browser, cluster["n1"].url) as (page, complaints):
        yield page
        assert not re.search(r"\[object|undefined|NaN|\bnull\b", await page.locator("main").inner_text())
    assert (complaints.console, complaints.elsewhere) == ([], [])


async def call(cluster, method, topic, body=None):
    answer = await cluster.http.call(method, f"{cluster['n1'].url}/v1/topics/{topic}", json=body)
    assert answer.status < 300, answer.body
    return answer.body


async def save(page):
    version = await page.locator("form.settings").get_attribute("data-version")
    await page.get_by_role("button", name="Save changes").click()
    await expect(page.locator("form.settings")).not_to_have_attribute("data-version", version)


async def test_a_waiting_forward_leads_to_the_limit_to_raise(page, cluster):
    async with full_pipeline(cluster.http, cluster["n1"].url):
        await opened(page, cluster["n1"].url)
        consumer = page.locator(f"tr[data-key='{SOURCE}']")
        await expect(consumer).to_contain_text("Waiting for room")
        await page.locator(".tile[data-key='Need attention']", has_text="of 2 topics").click()
        await expect(page.get_by_role("heading", level=1)).to_have_text("Topics")
        target = page.locator(f"tr[data-key='{TARGET}']")
        await expect(target.locator(".badge")).to_have_text(["Full", "No workers"])
        await expect(target.locator("[data-label='Fill level']")).to_have_text("125%")
        found = await findings(page)
        await opened(page, cluster["n1"].url, f"#/topics/{SOURCE}")
        notice = page.locator("main .notice")
        await expect(notice).to_contain_text(f"for room in {TARGET}.")
        await expect(notice).to_contain_text(f"The last refusal was: topic '{TARGET}' is full: it holds 5 messages")
        await expect(notice).to_contain_text("it has no workers, so start one")
        found += await findings(page)
        await notice.get_by_role("link", name=TARGET).click()
        await notice.get_by_role("link", name="raise its limit").click()
        await expect(page.locator(".title .badge")).to_have_text(["Work queue", "Full", "No workers"])
        await expect(notice).to_contain_text("The topic is full")
        assert found + await findings(page) == []
        await page.fill("[name='retention.messages']", "100")
        await save(page)
        await expect(page.locator(".title .meter")).to_have_text("20%")
        await expect(page.locator(".title .badge")).to_have_text(["Work queue", "No workers"])


async def test_lost_dead_letters_show_on_their_topic(page, cluster):
    await dead_letters(cluster.http, cluster["n1"].url, "mails", 5)
    await call(cluster, "PATCH", "mails.dead", {"retention": {"messages": 2}, "overflow": "drop-oldest"})
    await opened(page, cluster["n1"].url, "#/topics?filter=mails")
    await expect(page.locator("tr[data-key='mails'] [data-label=Dead] small")).to_have_text("3 lost")
    await expect(page.locator("tr[data-key='mails.dead']")).to_contain_text("Lost messages")
    await opened(page, cluster["n1"].url, "#/topics/mails/dead")
    await expect(page.locator(".title")).to_contain_text("3 dead jobs lost")
    await page.locator("main .notice").get_by_role("link", name="mails.dead").click()
    await expect(page.locator("main .notice")).to_contain_text("Retention has dropped 3 messages")


async def test_the_settings_form_stores_what_it_shows_of_a_work_queue(page, cluster):
    async def saved():
        await save(page)
        topic = await call(cluster, "GET", "jobs")
        return topic.get("workQueue", False), topic["retention"], topic["overflow"], topic.get("keepOutcomeMs", 0)

    await call(cluster, "PUT", "jobs", {"retention": {"ms": 3_600_000, "messages": 9}})
    await opened(page, cluster["n1"].url, "#/topics/jobs/settings")
    work_queue, keep = page.get_by_label("workQueue"), page.get_by_label("keepOutcomeMs")
    await work_queue.check()
    await expect(page.locator("[name='retention.ms']")).to_have_value("")
    await page.fill("[name='retention.bytes']", "2000000")
    await keep.fill("1h")
    assert await saved() == (True, {"messages": 9, "bytes": 2_000_000, "acked": True}, "reject", 3_600_000)
    await expect(work_queue).to_be_checked()
    await page.fill("[name='retention.messages']", "")
    await keep.fill("0")
    assert await saved() == (True, {"bytes": 2_000_000, "acked": True}, "reject", 0)
    await work_queue.uncheck()
    assert await saved() == (False, {"ms": 1_209_600_000, "bytes": 2_000_000}, "reject", 0)
    await work_queue.check()
    assert (await saved())[0]
    await page.get_by_label("overflow").select_option("drop-oldest")
    await expect(work_queue).not_to_be_checked()
    assert await saved() == (False, {"bytes": 2_000_000, "acked": True}, "drop-oldest", 0)
