"""The dashboard shows a queue as one thing: one row, one page and one list of dead jobs, without a consumer's name."""

import re

import pytest
from playwright.async_api import expect

from falconq_cluster.client import Reject
from tests.e2e.browser import findings, opened, shared_loop
from tests.e2e.visits import confirm, visited

pytestmark = shared_loop

CONSUMER = "unheard-of"
ROWS, HEALTHY = "crm.rows", ["crm.imports", "crm.index", "crm.parts", "crm.reports", "crm.sync", "emails"]
DEAD_COUNT = 200
ERROR = "KeyError: 'email'"


async def kill(client, topic, count, consumer=CONSUMER):
    """Publishes this many jobs, which die, and returns their ids."""
    await client.publish_batch(topic, [{"line": number} for number in range(count)])
    jobs = await client.pull(topic, consumer, count=count)
    await client.settle(topic, consumer, reject=[Reject(job.lease.id, ERROR) for job in jobs])
    return [job.id for job in jobs]


async def shows_no_consumer(page):
    addresses = await page.eval_on_selector_all("a", "all => all.map((each) => each.hash)")
    texts = await page.locator(".title, .tabs, .card:not([aria-label=Events]), dialog").all_inner_texts()
    return CONSUMER not in " ".join([page.url, *texts, *addresses])


@pytest.mark.parametrize("size", [(1280, 800), (375, 667)], ids=["desktop", "phone"])
async def test_a_stranger_finds_200_dead_jobs_and_retries_them(browser, tmp_path, size):
    async with visited(browser, tmp_path, True, "crm", "emails") as visit:
        page, client = visit.page, visit.client
        await page.set_viewport_size({"width": size[0], "height": size[1]})
        for topic in (ROWS, *HEALTHY):
            await client.put_topic(topic, {"workQueue": True})
            await client.pull(topic, CONSUMER)
        ids = await kill(client, ROWS, DEAD_COUNT)

        await opened(page, visit.url, "#/?shard=shard-1")
        dead = page.get_by_role("link", name=f"{DEAD_COUNT} dead in {ROWS}")
        await expect(dead).to_be_in_viewport()
        topics = page.get_by_role("region", name="Topics").locator("tbody tr")
        await expect(topics.locator("th")).to_have_text([ROWS, *HEALTHY])
        await expect(topics.last).to_be_in_viewport()
        for row in (await topics.all())[1:]:
            assert (await row.bounding_box())["height"] < 2 * (await row.locator("th a").bounding_box())["height"]
            assert await row.locator("th a").evaluate("name => name.scrollWidth <= name.clientWidth")
        assert await shows_no_consumer(page)
        await page.screenshot(path=tmp_path / "overview.png")

        await dead.click()
        await expect(page.locator("tbody th")).to_have_text(ids[:25])
        await expect(page.locator("[data-label='Last error']").first).to_have_text(ERROR)
        await expect(page.locator("[data-label='Last error']").first).to_be_in_viewport()
        assert await shows_no_consumer(page)
        assert not re.search(r"(?i)redrive|letter|\.dead", await page.locator("main").inner_text())
        await page.screenshot(path=tmp_path / "dead.png")

        await page.get_by_role("link", name=ids[0], exact=True).click()
        await expect(page.get_by_role("region", name="Content").locator("pre")).to_have_text('{"line":0}')
        assert await shows_no_consumer(page)
        await page.screenshot(path=tmp_path / "job.png")
        await page.go_back()

        await page.get_by_role("button", name="Retry all").click()
        await expect(page.locator("dialog h2")).to_have_text(f"Retry the {DEAD_COUNT} dead jobs of {ROWS}?")
        await expect(page.locator("dialog select")).to_have_count(0)
        await page.screenshot(path=tmp_path / "dialog.png")
        await confirm(page, f"Retrying {DEAD_COUNT} jobs.")
        await expect(page.locator("main")).to_contain_text("No job is dead.")
        await page.get_by_role("link", name=re.compile(f"^Waiting ?{DEAD_COUNT}$")).click()
        await expect(page.locator("tbody th")).to_have_text(ids[:25])
        jobs = await client.pull(ROWS, CONSUMER, count=2 * DEAD_COUNT)
        assert [job.message["line"] for job in jobs] == list(range(DEAD_COUNT))

        await page.get_by_role("navigation", name="Tabs").get_by_role("link", name="Overview").click()
        await expect(page.locator(".tile[data-key=Running] b")).to_have_text(str(DEAD_COUNT))
        await page.screenshot(path=tmp_path / "queue.png", full_page=True)
        await page.get_by_role("button", name="Pause").click()
        await expect(page.locator("dialog h2")).to_have_text(f"Pause {ROWS}?")
        await confirm(page, f"Paused {ROWS}.")
        assert await shows_no_consumer(page)
        assert await findings(page) == []


async def test_a_new_queue_can_be_paused_before_its_first_worker(browser, tmp_path):
    async with visited(browser, tmp_path, False) as visit:
        page, client = visit.page, visit.client
        await client.put_topic("mails", {"workQueue": True})
        await client.publish("mails", 1)
        await opened(page, visit.url, "#/topics/mails")
        await page.get_by_role("button", name="Pause").click()
        await confirm(page, "Paused mails.")
        await expect(page.get_by_role("button", name="Resume")).to_be_visible()
        assert await client.pull("mails") == []
        assert (await client.consumer("mails", "default")).lag_count == 1


async def test_links_that_name_the_only_consumer_lead_to_the_queue(browser, tmp_path):
    async with visited(browser, tmp_path, False) as visit:
        page = visit.page
        await kill(visit.client, "mails", 1)
        for view, title, card in (
            (f"topics/mails/consumers/{CONSUMER}", "mails", "Workers"),
            (f"topics/mails/consumers/{CONSUMER}/dead?error=email", "mails", "Dead jobs"),
            (f"topics/mails/consumers/{CONSUMER}/retrying", "mails", "Retrying jobs"),
            (f"topics/mails/dead?consumer={CONSUMER}", "mails", "Dead jobs"),
            ("topics/mails.dead", "mails.dead", "Consumers"),
            ("topics?status=all", "Topics", "2 topics"),
        ):
            await opened(page, visit.url, f"#/{view}")
            await expect(page.get_by_role("region", name=card, exact=True)).to_be_visible()
            await expect(page.get_by_role("heading", level=1)).to_have_text(title)


async def test_a_second_consumer_of_a_work_queue_is_shown_with_a_warning_and_pages_of_its_own(browser, tmp_path):
    async with visited(browser, tmp_path, False) as visit:
        page, client, names = visit.page, visit.client, visit.page.locator("tbody th")
        await client.put_topic("mails", {"workQueue": True})
        for consumer in ("first", "second"):
            await client.put_consumer("mails", consumer)
        ids = await kill(client, "mails", 2, "first")
        await opened(page, visit.url)
        topics = page.get_by_role("region", name="Topics")
        await expect(topics.locator("tbody th")).to_have_count(3)
        await expect(topics.locator("[data-key=mails] .badge.warn")).to_have_text("2 consumers")
        await page.screenshot(path=tmp_path / "overview.png")
        await page.get_by_role("link", name="2 waiting in mails / second").click()
        await expect(page.get_by_role("heading", level=1)).to_have_text("second")
        await expect(page.locator("main .notice")).to_contain_text("runs every job")
        await expect(names).to_have_text(ids)

        await opened(page, visit.url, "#/topics/mails/dead")
        await expect(page.locator("[data-label=Consumer]")).to_have_text(["first", "first"])
        await page.screenshot(path=tmp_path / "dead.png")
        await page.get_by_label("This page").check()
        await client.retry_jobs("mails", "first", ids[:1])
        await page.get_by_role("button", name="Retry now").click()
        await expect(page.get_by_label("Deliver to")).to_have_value("failed")
        await page.click("dialog[open] button.primary")
        await expect(page.locator("dialog h2")).to_have_text("Retried 1 of 2 jobs")
        await expect(page.locator("dialog li small")).to_have_text(ids[0])

        await opened(page, visit.url, "#/topics/mails/consumers/second")
        await page.get_by_role("button", name="Delete consumer").click()
        await page.get_by_label("Type mails to confirm").fill("mails")
        await confirm(page, "Deleted the consumer ")
        await expect(page.get_by_role("heading", level=1)).to_have_text("mails")
        await expect(page.get_by_role("link", name=re.compile("^Waiting ?2$"))).to_be_visible()
        await expect(page.get_by_text("runs every job")).to_have_count(0)


async def test_a_queue_needs_attention_until_a_worker_comes_and_then_shows_how_long_jobs_take(browser, tmp_path):
    async with visited(browser, tmp_path, True, "mails") as visit:
        page, client = visit.page, visit.client
        await client.put_topic("mails", {"workQueue": True})
        await client.publish("mails", 1)
        await page.set_viewport_size({"width": 375, "height": 900})
        await opened(page, visit.url, "#/topics/mails")
        await expect(page.locator("main .notice")).to_contain_text("No worker has asked")
        await page.locator("#top").get_by_role("link", name="Overview").click()
        await expect(page.locator("tr[data-key=mails]").get_by_text("No workers")).to_be_visible()
        for name in ("Need attention", "Backlog"):
            await expect(page.locator(f".tile[data-key='{name}'] b")).to_have_text("1")

        [job] = await client.pull("mails", CONSUMER)
        await job.ack()
        await page.get_by_role("link", name="mails", exact=True).click()
        for name in ("Wait time", "Run time"):
            chart = page.get_by_role("region", name=name)
            await expect(chart.locator("dd")).to_have_text([re.compile(r"^\d.* (ms|s|min)$")] * 2)
            await expect(chart.get_by_role("img")).to_be_visible()
        assert await findings(page) == []
