"""The dashboard in a real browser, on one node with 500 topics, ten priorities, very long names and access control."""

import asyncio
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import pytest_asyncio
from playwright.async_api import Browser, Locator, Page, expect

from falconq_cluster.server.gateway.parsing.topic_settings import SETTINGS_SCHEMA
from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.cluster.support.nginx import PLAIN, nginx
from tests.cluster.support.processes import Node, free_ports
from tests.cluster.support.waiting import until
from tests.e2e.browser import LOCAL_NAME, browsing, findings, opened, shared_loop, visiting

pytestmark = shared_loop

ADMIN = "the-admin-token-of-these-tests-0123456789"
LONG = "a-very-long-name-" + "x" * 169
LEVELS = [str(number) for number in range(10)]
EMPTY = [f"empty-{number:03}" for number in range(495)]
BODY = '{"price": 19.90, "message": "<b>\\"}</b>", "big": 12345678901234567890}'
JSON = {"Content-Type": "application/json"}
WORKER = "<b>bold web-1, process 42"


@dataclass
class Shop:
    """A node, and an admin's requests to it."""

    url: str
    session: aiohttp.ClientSession

    async def call(self, method: str, path: str, json: object = None, **more: Any) -> Any:
        async with self.session.request(method, f"{self.url}/v1/{path}", json=json, **more) as response:
            assert response.ok, await response.text()
            return await response.json()

    async def publish(self, topic: str, count: int, **fields: object) -> None:
        await self.call("POST", f"topics/{topic}/messages:batch", [{"message": n, **fields} for n in range(count)])

    async def reject(self, topic: str, consumer: str, count: int) -> None:
        path = f"topics/{topic}/consumers/{consumer}"
        pulled = (await self.call("POST", f"{path}/pull", {"max": count}))["deliveries"]
        rejected = [{"id": each["lease"]["id"], "reason": f"reason {each['message']}"} for each in pulled]
        await self.call("POST", f"{path}/ack", {"reject": rejected})

    async def is_ready(self) -> bool:
        try:
            async with self.session.get(f"{self.url}/readyz") as response:
                return response.ok
        except aiohttp.ClientError:
            return False

    async def fill(self) -> None:
        """Creates 500 topics. Those that matter sort last by name, and the tests leave them as they are."""
        await asyncio.gather(*(self.call("PUT", f"topics/{name}") for name in EMPTY))
        await self.call("PUT", f"topics/{LONG}", {"levels": LEVELS, "partitions": 3})
        for level in LEVELS:
            await self.publish(LONG, 3 + int(level), priority=level)
        await self.reject(LONG, LONG, 12)
        await self.publish("orders", 45)
        await self.reject("orders", "billing", 40)
        await self.publish("orders", 30, delayMs=10**8)
        await self.publish("webhooks", 8960)
        for name in ("webhooks", *EMPTY[:30]):
            await self.call("PUT", f"topics/{name}/consumers/sender")

        async def is_sampled() -> bool:
            report = await self.call("GET", "cluster/activity")
            return report["totals"]["consumers"] == 33 and len(report["history"]) > 1

        await until("the node has sampled everything", is_sampled)


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def shop(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Shop]:
    settings: dict[str, object] = {"admin_token": ADMIN, "http_hosts": LOCAL_NAME, "long_job_ms": 1000}
    node = Node("n1", tmp_path_factory.mktemp("shop"), *free_ports(2), settings=settings)
    node.start()
    try:
        async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {ADMIN}"}) as session:
            shop = Shop(node.url, session)
            await until("the node is ready", shop.is_ready)
            await shop.fill()
            yield shop
    finally:
        node.kill()


@pytest_asyncio.fixture(loop_scope="session")
async def page(browser: Browser, shop: Shop) -> AsyncIterator[Page]:
    """An admin's page. It must have no script errors, and must send nothing elsewhere."""
    async with browsing(browser, shop.url) as (page, complaints):
        await page.add_init_script(f"sessionStorage.setItem('falconq-token', '{ADMIN}')")
        yield page
        assert not re.search(r"\[object|undefined|NaN|\bnull\b|\bfalse\b", await page.locator("main").inner_text())
    assert [text for text in complaints.console if "the server responded with a status of 4" not in text] == []
    assert complaints.elsewhere == []


@pytest_asyncio.fixture(loop_scope="session")
async def scratch(shop: Shop) -> AsyncIterator[str]:
    """The name of a topic that a test may change."""
    yield "scratch"
    for name in ("scratch", "scratch.dead", "scratch-failures"):
        async with shop.session.delete(f"{shop.url}/v1/topics/{name}"):
            pass


@pytest_asyncio.fixture(loop_scope="session")
async def work_queues(shop: Shop) -> AsyncIterator[list[str]]:
    """Three topics that remove each message once it is settled."""
    topics = ["uploads", "thumbnails", "emails"]
    for topic in topics:
        await shop.call("PUT", f"topics/{topic}", {"retention": {"acked": True}})
        await shop.call("PUT", f"topics/{topic}/consumers/worker")
    yield topics
    for topic in (*topics, "emails.dead", "thumbnails.dead"):
        async with shop.session.delete(f"{shop.url}/v1/topics/{topic}"):
            pass


def tile(page: Page, name: str) -> Locator:
    return page.locator(f".tile[data-key='{name}'] > b")


def names(page: Page) -> Locator:
    return page.locator("tbody th")


async def act(page: Page, button: str, **values: str) -> None:
    """Clicks a button, fills in its dialog and submits it."""
    await page.locator("main").get_by_role("button", name=button).click()
    for name, text in values.items():
        control = page.locator(f"dialog[open] [name='{name}']")
        await (control.select_option(text) if name in ("to", "priority", "timing") else control.fill(text))
    await page.click("dialog[open] button.primary")


async def test_the_overview_has_totals_of_all_topics_the_worst_first_and_a_history(page: Page, shop: Shop) -> None:
    await opened(page, shop.url)
    assert await page.locator(".chart polyline").count() == 4, "the history is there when the page opens"
    for name, value in (("Dead", "52"), ("Backlog", "9,028"), ("Delayed", "30"), ("Stored", "9,132")):
        await expect(tile(page, name)).to_have_text(value)
    await expect(page.locator(".legend dt")).to_have_text(["Published", "Delivered", "Acknowledged", "Backlog"])
    worst = page.locator("section[aria-label^=Topics] tbody tr")

    # The two that have rejected jobs come before the large backlog only for as long as they count as failing.
    async def has_the_order_of_the_node() -> bool:
        topics = [
            each["topic"]
            for each in (await shop.call("GET", "cluster/topics?max=10&hide=dead_letter_topics"))["topics"]
        ]
        assert set(topics[:3]) == {"webhooks", LONG, "orders"}
        return await worst.locator("th a:first-child").all_inner_texts() == topics

    await until("the page shows the topics in the order of the node", has_the_order_of_the_node)
    await expect(worst.filter(has_text="webhooks")).to_contain_text(
        re.compile("^webhooksNo workers8,960.*not at this rate")
    )
    await tile(page, "Dead").click()
    await expect(names(page)).to_contain_text(["orders", LONG, "empty-000"])


async def test_lists_are_filtered_sorted_and_paged_and_the_address_keeps_that(page: Page, shop: Shop) -> None:
    await opened(page, shop.url, "#/topics")
    await expect(page.locator(".pager")).to_contain_text("1–25 of 498")
    assert set((await names(page).all_inner_texts())[:3]) == {"webhooks", LONG, "orders"}
    await page.get_by_role("searchbox").press_sequentially("EMPTY-4")
    await expect(page.get_by_role("heading", level=2)).to_have_text("95 topics")
    await expect(page.get_by_role("searchbox")).to_be_focused()
    await page.get_by_role("link", name="Next").click()
    await expect(names(page)).to_have_text(EMPTY[425:450])
    for expected in (EMPTY[400:425], EMPTY[:469:-1]):
        await page.locator("thead").get_by_role("link", name="Topic").click()
        await expect(names(page)).to_have_text(expected)
    await page.reload()
    await expect(names(page)).to_have_text(EMPTY[:469:-1])
    await expect(page.get_by_role("searchbox")).to_have_value("EMPTY-4")

    await page.get_by_role("searchbox").fill("hook")
    await page.get_by_label("Status").select_option("needs_attention")
    await expect(names(page)).to_have_text(["webhooks"])
    await page.get_by_role("searchbox").fill("orders")
    await page.get_by_label("Status").select_option("all")
    await expect(names(page)).to_have_text(["orders.dead", "orders"])


async def test_every_page_fits_long_names_and_ten_priorities_and_axe_finds_nothing(page: Page, shop: Shop) -> None:
    message = (await shop.call("GET", f"topics/{LONG}/dead-letters"))["deadLetters"][0]["origin"]["id"]
    await shop.call("POST", "tokens", {"name": LONG[:60], "roles": [f"consume:{LONG}"]})
    found = []
    for view, part in (
        ("", "section[aria-label^=Topics]"),
        ("topics?filter=long&status=all", "h2:text('2 topics')"),
        ("cluster", "section[aria-label=Elections]"),
        ("nodes/n1", "section[aria-label=Storage]"),
        ("tokens", "h1:text('Tokens')"),
        (f"topics/{LONG}.dead", "section[aria-label=Consumers]"),
        (f"topics/{LONG}/settings", "form.settings"),
        (f"topics/{LONG}/messages/{message}", "section[aria-label=Content]"),
        (f"topics/{LONG}/messages?partition=0", "section[aria-label=Messages]"),
        (f"topics/{LONG}/dead", "section[aria-label='Dead jobs']"),
        (f"topics/{LONG}", "section[aria-label=Leases]"),
    ):
        await opened(page, shop.url, f"#/{view}")
        await page.wait_for_selector(part)
        await page.evaluate("document.querySelector('.message')?.setAttribute('open', '')")
        assert not re.search(r"\[object|undefined|NaN|\bnull\b", await page.locator("main").inner_text()), view
        found += await findings(page)
    priorities = page.locator("section[aria-label^=Undelivered] tbody")
    await expect(priorities.locator("th")).to_have_text(LEVELS[::-1])
    await expect(priorities.locator("[data-label=Messages]")).to_have_text(["0", *map(str, range(11, 2, -1))])
    await page.get_by_role("button", name="Seek").click()
    await page.wait_for_selector("dialog[open]")
    assert found + await findings(page) == []


async def test_messages_show_headers_and_stored_bytes_page_by_page(page: Page, shop: Shop, scratch: str) -> None:
    await shop.call("PUT", f"topics/{scratch}", {"partitions": 3})
    for number in range(30):
        await shop.call("POST", f"topics/{scratch}/messages", {"message": number, "partitionKey": f"k{number}"})
    body = f'{{"message":{BODY},"headers":{{"message":"<i>traced</i>"}}}}'
    for data, kind in ((body.encode(), "application/json"), (b"\x00\xffAB", "application/octet-stream")):
        await shop.call("POST", f"topics/{scratch}/messages", data=data, headers={"Content-Type": kind})
    await opened(page, shop.url, f"#/topics/{scratch}/messages")
    row, previews = page.locator(".message", has_text="19.90"), page.locator(".preview code")
    await row.locator("summary").click()
    assert await row.locator("pre").inner_text() == BODY
    await expect(row.locator(".facts").first).to_have_text("message<i>traced</i>")
    await expect(page.locator(".message", has_text="base64").locator("pre")).to_contain_text("0000 00 ff 41 42")
    for order in ("", "oldest"):
        await page.get_by_label("Order").select_option(order)
        await expect(page.locator(".pager")).to_contain_text("Page 1")
        seen = await previews.all_inner_texts()
        await page.get_by_role("link", name="Next").click()
        await expect(previews).to_have_count(7)
        rest = await previews.all_inner_texts()
        assert (len(seen), len({*seen, *rest})) == (25, 32)
        assert "0" in (seen if order else rest)
    await page.get_by_label("From").fill("2200-01-01T00:00")
    await expect(page.locator("main")).to_contain_text("There are no messages here.")

    await opened(page, shop.url, "#/topics/orders/delayed")
    previews = page.locator("[data-label=Message]")
    await expect(previews).to_have_text([str(number) for number in range(25)])
    await page.get_by_role("link", name="Next").click()
    await expect(previews).to_have_text([str(number) for number in range(25, 30)])
    await page.get_by_role("link", name="Previous").click()
    await expect(previews).to_have_count(25)


async def test_a_topic_is_created_configured_purged_and_deleted(page: Page, shop: Shop, scratch: str) -> None:
    await opened(page, shop.url, "#/topics")
    await act(page, "Create topic", topic="orders")
    await expect(page.locator("dialog .error")).to_have_text("The topic orders already exists.")
    await page.evaluate("location.hash = '#/topics?offset=0'")
    await expect(page.locator("dialog[open]")).to_have_count(0)
    await act(page, "Create topic", topic=scratch, partitions="2", levels="bulk, normal, urgent")
    await expect(page.locator(".title")).to_contain_text("2 partitions · 3 priorities")

    await page.get_by_role("link", name="Settings").click()
    await page.get_by_label("leaseMs").fill("90000")
    shown = await page.eval_on_selector_all("[data-kind]", "all => all.map((each) => each.name.split('.')[0])")
    assert set(shown) == set(SETTINGS_SCHEMA["properties"])
    before = await shop.call("GET", f"topics/{scratch}")
    await page.fill("[name='retention.messages']", "500")
    await page.get_by_role("button", name="Save changes").click()
    await expect(page.locator(".title")).to_contain_text("lease 1 min 30 s")
    after = await shop.call("GET", f"topics/{scratch}")
    changes = {"leaseMs": 90_000, "retention": before["retention"] | {"messages": 500}, "version": after["version"]}
    assert after == before | changes | {"stored": before["stored"] | {"fill": 0}}
    await shop.call("PATCH", f"topics/{scratch}", {"maxDeliveries": 3})
    await page.get_by_label("leaseMs").fill("1000")
    await page.get_by_role("button", name="Save changes").click()
    await expect(page.locator("form.settings .error")).to_contain_text("Somebody else has changed")

    await page.get_by_role("link", name="Messages").click()
    await act(page, "Publish", message=BODY, priority="urgent")
    await expect(page.locator("[data-label='Next offset']", has_text="1")).to_have_count(1)
    await page.get_by_role("link", name="Settings").click()
    await act(page, "Purge", confirmation="scrotch")
    await expect(page.locator("dialog .error")).to_contain_text("nothing was changed")
    await page.keyboard.press("Escape")
    await act(page, "Purge", confirmation=scratch)
    await expect(page.locator("#toast")).to_have_text("Purged 1 message from scratch.")
    await act(page, "Delete topic", confirmation=scratch)
    await expect(page.get_by_role("heading", level=1)).to_have_text("Topics")


async def test_a_schedule_is_created_edited_run_paused_and_deleted(page: Page, shop: Shop, scratch: str) -> None:
    path = f"topics/{scratch}/schedules/leap-day"
    await shop.call("PUT", f"topics/{scratch}")
    await opened(page, shop.url, "#/schedules")
    await act(page, "Create schedule", topic=scratch, schedule="leap-day", cron="0 0 29 2 *", message="{a: 1}")
    await expect(page.locator("dialog .error")).to_contain_text("not valid JSON")
    await page.fill("dialog [name=message]", BODY)
    await page.get_by_label("Keep the outcome").fill("2h")
    await page.click("dialog[open] button.primary")
    await expect(page.locator("[data-label=Runs]")).to_have_text("0 0 29 2 * UTC")
    assert (await shop.call("GET", path))["keepOutcomeMs"] == 7_200_000
    await expect(page.locator("[data-label=Message]")).to_have_text(BODY)

    hidden = {"headers": {"source": "cron"}, "ttlMs": 86_400_000, "priority": 1, "keepOutcomeMs": 90_500}
    hidden["onFailure"] = "scratch-failures"
    await page.get_by_role("button", name="Edit").click()
    await expect(page.get_by_label("Message, as JSON")).to_have_value(BODY)
    await shop.call("PUT", path, {"cron": "0 0 29 2 *", "message": 1, **hidden})
    await page.get_by_label("Key (optional)").fill("acme")
    await page.click("dialog[open] button.primary")
    await expect(page.locator("dialog .error")).to_contain_text("Somebody else has changed")
    await page.keyboard.press("Escape")
    await act(page, "Edit", timing="interval", every="1d 12h")
    await expect(page.locator("[data-label=Runs]")).to_have_text("Every 1 d 12 h")
    assert hidden.items() <= (await shop.call("GET", path)).items()

    await page.get_by_role("link", name=scratch).click()
    await expect(page.get_by_role("heading", level=1)).to_have_text(scratch)
    await act(page, "Run now")
    await expect(page.locator("[data-label=Published]")).to_have_text("1")
    await page.locator("tbody").get_by_role("button", name="Pause").click()
    await page.click("dialog[open] button.primary")
    await expect(page.locator("[data-label='Next run']")).to_have_text("Paused")
    await act(page, "Delete: leap-day")
    await expect(page.locator("main")).to_contain_text("This topic has no schedules.")


async def test_a_schedule_that_keeps_skipping_needs_attention(page: Page, shop: Shop, scratch: str) -> None:
    for path in ("", "/consumers/reporter"):
        await shop.call("PUT", f"topics/{scratch}{path}")
    await shop.call(
        "PUT", f"topics/{scratch}/schedules/report", {"everyMs": 1000, "message": 1, "skipIfUnsettled": True}
    )
    await opened(page, shop.url)
    card = page.get_by_role("region", name="Schedules that need attention")
    await expect(card).to_contain_text(re.compile(r"Skipped \d+ times in a row"))
    assert await findings(page) == []
    await card.get_by_role("link", name="Job").click()
    await expect(page.locator(".title .badge")).to_have_text("Waiting")


async def test_one_bulk_publish_does_not_flatten_the_rate_chart(page: Page, shop: Shop) -> None:
    report = await shop.call("GET", "cluster/activity")
    point = {"publishRate": 10, "deliveryRate": 10, "ackRate": 10, "backlog": 0}
    report["history"] = [point | {"at": f"2026-01-31T12:00:{second:02}Z"} for second in range(0, 60, 5)]
    report["history"][4]["publishRate"] = 20_000
    await page.route("**/v1/cluster/activity", lambda route: route.fulfill(json=report))
    await opened(page, shop.url)
    chart = page.get_by_role("region", name="Message rates")
    await expect(chart.locator(".y span").first).to_have_text("16")
    await expect(chart).to_contain_text("Peak of 20,000/s cut off")


async def test_delayed_jobs_are_hastened_or_cancelled_and_failures_are_reported(
    page: Page, shop: Shop, scratch: str
) -> None:
    await shop.publish(scratch, 4, delayMs=10**8)
    await shop.call("PUT", f"topics/{scratch}/consumers/worker")
    ids = [each["id"] for each in (await shop.call("GET", f"topics/{scratch}/delayed-messages"))["messages"]]
    await opened(page, shop.url, f"#/topics/{scratch}/consumers/worker/delayed")
    await page.get_by_label(f"Select {ids[0]}").press("Space")
    await act(page, "Run now")
    await expect(names(page)).to_have_text(ids[1:])

    await shop.call("PUT", f"topics/{scratch}/consumers/second")
    await opened(page, shop.url, f"#/topics/{scratch}/delayed")
    await expect(page.get_by_text("In the order of publishing")).to_be_visible()
    await page.get_by_label(f"Select {ids[1]}").check()
    await act(page, "Run now")
    await expect(names(page)).to_have_text(ids[2:])
    await page.get_by_label("This page").check()
    await shop.call("DELETE", f"topics/{scratch}/messages/{ids[3]}")
    await act(page, "Cancel jobs")
    await expect(page.locator("dialog h2")).to_have_text("Cancelled 1 of 2 jobs")
    await expect(page.locator("dialog li small")).to_have_text(ids[3])
    pulled = await shop.call("POST", f"topics/{scratch}/consumers/worker/pull", {"max": 10})
    assert [each["message"] for each in pulled["deliveries"]] == [0, 1]


async def test_retries_are_not_called_waiting_and_a_job_given_up_meanwhile_stays_dead(
    page: Page, shop: Shop, scratch: str
) -> None:
    await shop.call("PUT", f"topics/{scratch}", {"maxInFlightPerKey": 5})
    await shop.publish(scratch, 2, partitionKey="acme")
    path = f"topics/{scratch}/consumers/worker"
    pulled = (await shop.call("POST", f"{path}/pull", {"max": 2}))["deliveries"]
    await shop.call("POST", f"{path}/ack", {"nack": [{"id": each["lease"]["id"], "delayMs": 10**7} for each in pulled]})
    await opened(page, shop.url, f"#/{path}")
    await expect(tile(page, "Backlog")).to_have_text("2")
    await expect(tile(page, "Caught up")).to_have_text("not yet")
    keys = page.get_by_role("region", name="Keys with the largest backlog")
    await expect(keys.locator("[data-label=Retrying], [data-label='Waits for']")).to_have_text(["2", "Its retry"])
    await tile(page, "Backlog").click()
    await expect(names(page)).to_have_text([each["id"] for each in pulled])
    await page.get_by_label("This page").check()
    await shop.call("POST", f"{path}/jobs/give-up", {"ids": [pulled[0]["id"]]})
    await act(page, "Retry now")
    await expect(page.locator("dialog h2")).to_have_text("Retried 1 of 2 jobs")
    await expect(page.locator("dialog li small")).to_have_text(pulled[0]["id"])
    assert (await shop.call("GET", f"topics/{scratch}/messages/{pulled[0]['id']}"))["status"] == "dead"


async def test_a_keys_own_limits_are_set_shown_and_removed(
    page: Page, shop: Shop, scratch: str, tmp_path: Path
) -> None:
    key, path = "<b>a&c</b>", f"topics/{scratch}/consumers/worker"
    await shop.publish(scratch, 5, partitionKey=key)
    await shop.call("PUT", path, {})
    await opened(page, shop.url, f"#/{path}")
    await page.get_by_role("button", name="Limit a key").click()
    await page.fill("dialog[open] [name=key]", key)
    await page.fill("dialog[open] [name=maxInFlight]", "2")
    await page.click("dialog[open] button.primary")
    await expect(page.locator("#toast")).to_have_text("Saved the key's limits: 2 running jobs.")
    assert len((await shop.call("POST", f"{path}/pull", {"max": 9}))["deliveries"]) == 2
    backlog = page.get_by_role("region", name="Keys with the largest backlog")
    cells = backlog.locator("[data-label=Running], [data-label='Own limit'], [data-label='Waits for']")
    await expect(cells).to_have_text(["2", "2", "Its limit of running jobs"])

    await backlog.get_by_role("button", name="Limit").click()
    await expect(page.locator("dialog[open] [name=maxInFlight]")).to_have_value("2")
    await page.fill("dialog[open] [name='rate.messages']", "20")
    await page.screenshot(path=tmp_path / "limit-dialog.png")
    await page.click("dialog[open] button.primary")
    limited = page.get_by_role("region", name="Keys with limits of their own")
    await expect(limited.locator("tbody tr")).to_have_text([re.compile(rf"{key}\s*2\s*20 in 1 s")])
    await page.screenshot(path=tmp_path / "limits.png", full_page=True)

    await limited.get_by_role("button", name="Limit").click()
    for name in ("maxInFlight", "rate.messages"):
        await page.fill(f"dialog[open] [name='{name}']", "")
    await page.click("dialog[open] button.primary")
    await expect(limited).to_have_count(0)
    assert len((await shop.call("POST", f"{path}/pull", {"max": 9}))["deliveries"]) == 3


async def test_a_token_with_the_role_limit_sets_the_limits_of_a_key(browser: Browser, shop: Shop, scratch: str) -> None:
    await shop.call("PUT", f"topics/{scratch}")
    secret = (await shop.call("POST", "tokens", {"name": "plans", "roles": [f"limit:{scratch}"]}))["token"]
    async with visiting(browser) as own:
        await own.add_init_script(f"sessionStorage.setItem('falconq-token', '{secret}')")
        await opened(own, shop.url, f"#/topics/{scratch}")
        await act(own, "Limit a key", key="acme", maxInFlight="2")
        limited = own.get_by_role("region", name="Keys with limits of their own")
        await expect(limited.locator("[data-label='Own limit']")).to_have_text(["2"])
        await expect(own.locator("main").get_by_role("button")).to_have_text(["Limit a key", "Limit", "Remove"])
    await shop.call("DELETE", "tokens/plans")


async def test_a_paused_key_shows_its_reason_and_is_resumed_and_another_is_paused(
    page: Page, shop: Shop, scratch: str, tmp_path: Path
) -> None:
    await shop.call("PUT", f"topics/{scratch}", {"fairness": "key"})
    await shop.publish(scratch, 3, partitionKey="acme")
    path = f"topics/{scratch}/consumers/worker"
    [held] = (await shop.call("POST", f"{path}/pull", {"max": 1}))["deliveries"]
    postponed = {"id": held["lease"]["id"], "delayMs": 10**7, "pause": "key", "reason": "429 from <b>the CRM</b>"}
    await shop.call("POST", f"{path}/ack", {"postpone": [postponed]})
    await shop.publish(scratch, 1, partitionKey="birch")
    await opened(page, shop.url, f"#/{path}")
    rows = page.get_by_role("region", name="Keys with the largest backlog").locator("tbody tr")
    await expect(rows.first).to_contain_text("429 from <b>the CRM</b>")
    await expect(page.locator(".tabs a:has(.badge)")).to_have_text(
        [re.compile(r"Waiting ?3"), re.compile(r"Delayed ?1")]
    )
    await page.screenshot(path=tmp_path / "paused.png", full_page=True)
    await rows.last.get_by_role("button", name="Pause").click()
    await expect(page.locator("#dialog-title")).to_have_text("Pause the key birch?")
    await page.fill("dialog[open] [name=reason]", "upkeep")
    await page.click("dialog[open] button.primary")
    await expect(rows.last).to_contain_text("upkeep")
    notice = page.get_by_role("note", name="Pauses")
    await expect(notice).to_contain_text(re.compile(r"acme.*in 2 h.*429 from <b>the CRM</b>"))
    await expect(notice).to_contain_text(re.compile(r"birch.*upkeep"))
    await expect(page.locator(".title .badge")).to_have_text("Rate limit or pause")
    await opened(page, shop.url, f"#/topics?filter={scratch}")
    await expect(page.locator("td.status .badge")).to_have_text("Rate limit or pause")
    await opened(page, shop.url, f"#/{path}")
    caught_up = page.locator(".tile", has_text="Caught up")
    await expect(caught_up).to_contain_text("not yet")
    await page.screenshot(path=tmp_path / "paused-both.png", full_page=True)
    await page.set_viewport_size({"width": 390, "height": 800})
    await page.screenshot(path=tmp_path / "paused-phone.png", full_page=True)
    await rows.first.get_by_role("button", name="Resume").click()
    await page.click("dialog[open] button.primary")
    await expect(page.locator("#toast")).to_have_text("Resumed the key.")
    pulled = (await shop.call("POST", f"{path}/pull", {"max": 9}))["deliveries"]
    assert [each["partitionKey"] for each in pulled] == ["acme", "acme"]

    await shop.call("POST", f"{path}/ack", {"nack": [{"id": pulled[0]["lease"]["id"], "delayMs": 10**7}]})
    await shop.call("POST", f"{path}/pause", {"forMs": 10**7, "reason": "migration"})
    await expect(notice).to_contain_text(re.compile(r"queue.*in 2 h.*migration"))
    await expect(caught_up).to_contain_text("not yet")
    await opened(page, shop.url, f"#/topics/{scratch}/messages/{pulled[0]['id']}")
    await page.get_by_role("button", name="Retry now").click()
    await expect(page.locator("dialog[open]")).to_contain_text("pause")


async def test_a_shared_dead_letter_of_a_crash_is_explained_and_not_deleted_with_another_topics(
    page: Page, shop: Shop, scratch: str
) -> None:
    other, shared = f"{scratch}-other", f"{scratch}-failures"
    try:
        await shop.call("PUT", f"topics/{scratch}", {"deadLetterTopic": shared})
        await shop.publish(scratch, 1)
        await shop.reject(scratch, "worker", 1)
        await shop.call("PUT", f"topics/{other}", {"deadLetterTopic": shared, "maxDeliveries": 1})
        job = await shop.call("POST", f"topics/{other}/messages", {"message": 1})
        await shop.call("POST", f"topics/{other}/consumers/worker/pull", {"leaseMs": 100})
        await opened(page, shop.url, f"#/topics/{other}/messages/{job['id']}")
        await expect(page.locator("main")).to_contain_text("Its worker let the last lease expire")
        await opened(page, shop.url, f"#/topics/{scratch}/dead")
        await expect(page.locator(".notice")).to_contain_text(other)
        await page.get_by_label("This page").check()
        await page.locator(".selection").get_by_role("button", name="Delete").click()
        await page.click("dialog[open] button.primary")
        await expect(page.locator("dialog h2")).to_have_text("Deleted 1 of 2 dead jobs")
    finally:
        await shop.call("DELETE", f"topics/{other}")


async def test_a_job_shows_its_worker_and_each_consumers_outcome(page: Page, shop: Shop, scratch: str) -> None:
    options = {"keepOutcomeMs": 600_000, "uniqueKey": "<b>doc-7"}
    job = await shop.call("POST", f"topics/{scratch}/messages", {"message": 1, **options})
    worker, leases = {"Worker-Info": "id=1; host=web-1; pid=42; name=%3Cb%3Ebold"}, {}
    for name in ("billing", "shipping"):
        path = f"topics/{scratch}/consumers/{name}/pull"
        leases[name] = (await shop.call("POST", path, {"leaseMs": 600_000}, headers=worker))["deliveries"][0]["lease"]
    body = f'{{"complete":[{{"id":"{leases["billing"]["id"]}","result":{BODY}}}]}}'
    await shop.call("POST", f"topics/{scratch}/consumers/billing/ack", data=body, headers=JSON)

    await opened(page, shop.url, f"#/topics/{scratch}/consumers/shipping")
    await expect(page.get_by_role("region", name="Workers").locator("tbody th")).to_have_text(WORKER)
    await expect(page.locator(".title")).to_contain_text("Long job")
    await expect(page.locator(".notice")).to_contain_text("unusually long")
    await shop.call("PUT", f"topics/{scratch}/consumers/shipping", json={"batchSize": 64})
    await act(page, "Edit rates", **{"ratePerKey.messages": "5", "ratePerKey.per": "1m"})
    await expect(page.get_by_role("region", name="Delivery")).to_contain_text("Batchesup to 64 jobs of one key")
    await expect(page.get_by_role("region", name="Delivery")).to_contain_text("Rate of each key5 in 1 min")
    await page.get_by_role("region", name="Leases").get_by_role("link", name=job["id"]).click()
    await page.get_by_role("link", name="Show all consumers").click()
    billing, shipping = (page.get_by_role("region", name=f"Consumer {name}") for name in leases)
    await expect(billing.locator("pre")).to_have_text(BODY)
    await expect(page.get_by_role("region", name="Content")).to_contain_text("Unique key<b>doc-7")
    await expect(shipping).to_contain_text(f"Worker{WORKER}Running for")
    await act(page, "Give up", reason="it hangs")
    await expect(shipping).to_contain_text("Reasonit hangs")
    await act(page, "Retry now")
    await expect(shipping).to_contain_text("Retried when dead1 time")
    await expect(page.locator(".card .badge")).to_have_text(["Succeeded", "Waiting"])
    await act(page, "Cancel job")
    await expect(page.locator(".card .badge")).to_have_text(["Succeeded", "Cancelled"])
    await opened(page, shop.url, f"#/topics/{scratch}/consumers/billing/acked")
    await expect(page.locator("[data-label=Duration]")).to_have_text(re.compile(r"\d"))
    await expect(page.locator(".tabs [aria-current]")).to_have_text("Succeeded")


async def test_a_stranger_follows_three_steps_retries_the_dead_one_and_cancels_another_job(
    page: Page, shop: Shop, work_queues: list[str], tmp_path: Path
) -> None:
    uploads, thumbnails, emails = work_queues
    worker = {"Worker-Info": "id=1; host=web-1; pid=42"}

    async def work(topic: str, verb: str, /, **body: object) -> Any:
        return await shop.call("POST", f"topics/{topic}/consumers/worker/{verb}", body, headers=worker)

    async def take(topic: str) -> str:
        return str((await work(topic, "pull", leaseMs=600_000))["deliveries"][0]["lease"]["id"])

    async def publish(key: str) -> str:
        body = {"message": {"file": f"{key}.png"}, "partitionKey": key, "keepOutcomeMs": 600_000}
        return str((await shop.call("POST", f"topics/{uploads}/messages", body))["id"])

    async def is_trimmed(topic: str) -> bool:
        return not (await shop.call("GET", f"topics/{topic}"))["stored"]["messages"]

    async def picture(name: str) -> None:
        await page.screenshot(path=tmp_path / f"{name}.png", full_page=True)

    title, steps = page.locator(".title .badge").first, page.get_by_role("region", name="Steps")
    content, own = (
        page.get_by_role("region", name="Content"),
        page.get_by_role("region", name=re.compile("Status|This step")),
    )
    listed = page.get_by_role("region", name="jobs")
    job, lease = await publish("acme"), await take(uploads)
    await work(uploads, "ack", progress=[{"id": lease, "progress": 0}])
    await opened(page, shop.url, f"#/topics/{uploads}/consumers/worker/running")
    await expect(page.locator("[data-label=Progress]")).to_have_text("0")
    await listed.get_by_role("link", name=job).click()
    await expect(own.locator("pre")).to_have_text("0")
    await work(uploads, "forward", ack=[lease], topic=thumbnails, messages=[{"message": "resize"}])
    lease = await take(thumbnails)
    await work(thumbnails, "ack", progress=[{"id": lease, "progress": {"size": "<b>large</b>"}}])
    await expect(steps.locator("[data-label=Progress]")).to_have_text(["0", '{"size":"<b>large</b>"}'])
    await expect(title).to_have_text("Running")

    last = {"message": {"to": "acme"}, "partitionKey": "acme", "headers": {"language": "de"}}
    await work(thumbnails, "forward", ack=[lease], topic=emails, messages=[last])
    await work(emails, "ack", reject=[{"id": await take(emails), "reason": "the mailbox is full"}])
    for topic in work_queues:
        await until(f"{topic} has removed its message", partial(is_trimmed, topic))
    await expect(steps.locator("[data-label=Status]")).to_have_text(["Succeeded", "Succeeded", "Dead"])
    await expect(steps.locator("[data-label=Key]")).to_have_text(["acme", "–", "acme"])
    await expect(page.locator(".title .badge")).to_have_text(["Failed", "1 failed step"])
    await expect(content).to_contain_text(re.compile("no longer stored.*Keyacme.*Published"))
    await expect(own).to_contain_text(re.compile("Tries1Workerweb-1, process 42Last started.*Ended.*Duration"))
    await picture("steps")
    assert await findings(page) == []

    await steps.get_by_label("Status").select_option("dead")
    await expect(names(page)).to_have_count(1)
    step = (await names(page).inner_text()).split()[0]
    await names(page).get_by_role("link").click()
    await expect(content.locator("pre")).to_have_text('{"to": "acme"}')
    await expect(content).to_contain_text(re.compile("Headerslanguagede.*Keyacme"))
    await picture("dead-step")
    await page.locator(".title").get_by_role("link", name=f"in {thumbnails}").click()
    await act(page, f"Retry now: {step}")
    await expect(title).to_have_text("Running")
    lease = await take(emails)
    await opened(page, shop.url, f"#/topics/{emails}/consumers/worker/running")
    await listed.get_by_role("link", name=step).click()
    await work(emails, "ack", complete=[{"id": lease, "result": "sent"}])
    await expect(own).to_contain_text('Result"sent"Error of an earlier trythe mailbox is full')
    await picture("retried-step")

    other, lease = await publish("globex"), await take(uploads)
    await opened(page, shop.url, f"#/topics/{uploads}/consumers/worker/running")
    await expect(page.locator(".tabs a", has_text="Running")).to_have_text("Running1")
    await page.get_by_label(f"Select {other}").check()
    await act(page, "Cancel jobs")
    await expect(page.locator("[data-label='Running for']")).to_contain_text("Cancelling")
    await picture("running")
    await listed.get_by_role("link", name=other).click()
    await expect(title).to_have_text("Cancelling")
    assert (await work(uploads, "ack", progress=[{"id": lease, "progress": 0.4}]))["cancelled"] == [lease]
    await work(uploads, "ack", release=[lease])
    await expect(title).to_have_text("Cancelled")
    await picture("cancelled")

    await opened(page, shop.url, f"#/topics/{uploads}/consumers/worker/acked?key=acme")
    await expect(page.locator("[data-label='Succeeded steps']")).to_have_text("3 of 3")
    await picture("succeeded")
    await page.get_by_role("link", name=job).click()
    await expect(title).to_have_text("Succeeded")
    await expect(steps.locator("[data-label='Result or error']").last).to_have_text('"sent"')

    await opened(page, shop.url, f"#/topics/{uploads}/settings")
    await expect(page.locator(".title")).to_contain_text(re.compile(r"outcomes \d"))
    await picture("topic")
    await act(page, "Delete outcomes", confirmation=uploads)
    await expect(page.locator(".title")).not_to_contain_text("outcomes")
    await page.get_by_role("link", name="Flows").click()
    await expect(page.locator("main")).to_contain_text("No job with a kept outcome has succeeded.")


async def test_a_stranger_watches_a_flow_retries_its_dead_step_and_cancels_another_flow(
    page: Page, shop: Shop, work_queues: list[str], tmp_path: Path
) -> None:
    uploads, thumbnails, emails = work_queues

    async def work(topic: str, verb: str, /, **body: object) -> Any:
        return await shop.call("POST", f"topics/{topic}/consumers/worker/{verb}", body)

    async def take(topic: str, count: int = 1) -> list[str]:
        pulled = await work(topic, "pull", max=count, leaseMs=600_000, waitMs=20_000)
        return [each["lease"]["id"] for each in pulled["deliveries"]]

    async def begin() -> None:
        body = {"message": {"album": "summer"}, "partitionKey": "acme", "keepOutcomeMs": 600_000}
        job = (await shop.call("POST", f"topics/{uploads}/messages", body))["id"]
        photos, final = [{"message": n} for n in range(8)], {"topic": emails, "job": {"message": "done"}}
        await work(uploads, "forward", ack=await take(uploads), topic=thumbnails, messages=photos, finalJob=final)
        await opened(page, shop.url, f"#/topics/{uploads}/messages/{job}")

    title, flow = page.locator(".title .badge").first, page.get_by_role("region", name="Flow")
    steps, stages = page.get_by_role("region", name="Steps"), flow.get_by_role("listitem")
    await begin()
    running, dead, *others = await take(thumbnails, 8)
    complete, progress = [{"id": each, "result": "small"} for each in others], [{"id": running, "progress": [3, 12]}]
    await work(thumbnails, "ack", complete=complete, reject=[{"id": dead, "reason": "blurred"}], progress=progress)
    await expect(stages).to_contain_text(["1 of 1 succeeded", "6 of 8 succeeded, 1 failed, 1 to go", "0 of 1"])
    await expect(steps.locator(".meter")).to_have_text("25%")
    await page.screenshot(path=tmp_path / "flow.png", full_page=True)
    assert await findings(page) == []
    wide = page.viewport_size
    await page.set_viewport_size({"width": 375, "height": 700})
    await page.screenshot(path=tmp_path / "flow-phone.png", full_page=True)
    assert await page.evaluate("document.documentElement.scrollWidth") <= 375
    await page.set_viewport_size(wide)

    await steps.get_by_label("Status").select_option("dead")
    await expect(names(page)).to_have_count(1)
    await act(page, f"Retry now: {(await names(page).inner_text()).split()[0]}")
    await work(thumbnails, "ack", ack=[running, *await take(thumbnails)])
    await work(emails, "ack", ack=await take(emails))
    await expect(title).to_have_text("Succeeded")
    await expect(flow).to_contain_text("10 of 10 steps have succeeded")

    await begin()
    [running] = await take(thumbnails)
    await act(page, "Cancel flow")
    await expect(title).to_have_text("Cancelling")
    await work(thumbnails, "ack", reject=[{"id": running, "reason": "it was stopped"}])
    await expect(title).to_have_text("Cancelled")
    await expect(stages).to_contain_text(["1 of 1 succeeded", "8 cancelled or failed", "1 cancelled or failed"])
    await page.screenshot(path=tmp_path / "flow-cancelled.png", full_page=True)


async def test_a_reader_of_dead_letters_has_links_that_work(page: Page, shop: Shop, scratch: str) -> None:
    job = await shop.call("POST", f"topics/{scratch}/messages", {"message": "report"})
    await shop.reject(scratch, "worker", 1)
    await shop.call("POST", f"topics/{scratch}.dead/consumers/alerts/pull", {"leaseMs": 600_000})
    await opened(page, shop.url, f"#/topics/{scratch}.dead/consumers/alerts/running")
    await page.get_by_role("link", name=job["id"]).click()
    await expect(page.get_by_role("region", name="Content").locator("pre")).to_have_text('"report"')
    await expect(page.locator("main button")).to_have_count(0)


async def test_a_cancelled_job_whose_worker_does_not_stop_can_be_given_up(page: Page, shop: Shop, scratch: str) -> None:
    job = await shop.call("POST", f"topics/{scratch}/messages", {"message": 1})
    await shop.call("POST", f"topics/{scratch}/consumers/worker/pull", {"leaseMs": 600_000})
    await opened(page, shop.url, f"#/topics/{scratch}/messages/{job['id']}")
    await act(page, "Cancel job")
    await expect(page.locator(".title .badge")).to_have_text("Cancelling")
    await act(page, "Give up")
    await expect(page.locator(".title .badge")).to_have_text("Cancelled")


async def test_a_job_that_a_seek_has_passed_is_abandoned(page: Page, shop: Shop, scratch: str) -> None:
    job = await shop.call("POST", f"topics/{scratch}/messages", {"message": 1, "keepOutcomeMs": 600_000})
    await shop.call("POST", f"topics/{scratch}/consumers/exporter/pull", {})
    await shop.call("POST", f"topics/{scratch}/consumers/exporter/seek", {"to": "latest"})
    await opened(page, shop.url, f"#/topics/{scratch}/messages/{job['id']}")
    await expect(page.locator("main .badge")).to_have_text(["Abandoned", "Abandoned"])


async def test_dead_jobs_are_filtered_and_deleted_or_retried_by_the_consumer_that_failed(
    page: Page, shop: Shop, scratch: str
) -> None:
    for key in ("acme", "globex"):
        await shop.publish(scratch, 3, partitionKey=key)
    await shop.reject(scratch, "shipping", 6)
    await shop.call("PUT", f"topics/{scratch}/consumers/billing", {"start": "latest"})
    await opened(page, shop.url, f"#/topics/{scratch}/consumers/shipping")
    await expect(page.locator(".title")).to_contain_text("New dead jobs")

    await opened(page, shop.url, f"#/topics/{scratch}/dead?key=acme")
    await expect(page.locator("[data-label=Key]")).to_contain_text(["acme"] * 3)
    await expect(page.get_by_role("button", name=re.compile("Purge|Delete topic|Retry all"))).to_have_count(0)
    await page.get_by_label("This page").check()
    await act(page, "Retry now")
    await expect(page.locator("#toast")).to_have_text("Retried 3 jobs.")
    await page.get_by_label("Key").fill("")
    await page.get_by_label("Error contains").fill("reason 1")
    await expect(names(page)).to_have_count(1)
    await page.get_by_role("button", name="Select all that match").click()
    await act(page, "Delete")
    await expect(page.locator("#toast")).to_have_text("Deleted 1 dead job.")
    await page.get_by_label("Error contains").fill("")
    await act(page, "Delete all", confirmation=scratch)
    await expect(page.locator("#toast")).to_have_text("Deleted 2 dead jobs.")
    for name, expected in (("billing", []), ("shipping", ["acme"] * 3)):
        jobs = await shop.call("GET", f"topics/{scratch}/consumers/{name}/jobs?status=waiting")
        assert [job["partitionKey"] for job in jobs["jobs"]] == expected


async def test_dead_jobs_are_retried_and_a_queue_is_operated(page: Page, shop: Shop, scratch: str) -> None:
    await shop.publish(scratch, 3)
    await shop.reject(scratch, "worker", 3)
    await opened(page, shop.url, f"#/topics/{scratch}/dead")
    await page.locator("tr", has_text="reason 1").get_by_role("checkbox").check()
    await act(page, "Retry now")
    await expect(page.locator("[data-label='Last error']")).to_have_text(["reason 0", "reason 2"])
    await expect(page.locator(".tabs .badge.bad")).to_have_text("2")
    await act(page, "Retry all")
    await expect(page.locator("main")).to_contain_text("No job is dead.")

    consumer = f"#/topics/{scratch}/consumers/worker"
    [held] = (await shop.call("POST", f"topics/{scratch}/consumers/worker/pull", {"leaseMs": 600_000}))["deliveries"]
    assert held["message"] == 1
    await page.get_by_role("link", name="Messages").click()
    await page.get_by_label("Message ID").fill(held["id"])
    await page.keyboard.press("Enter")
    await expect(page.locator("main")).to_contain_text("A worker holds it.")
    await opened(page, shop.url, consumer)
    await expect(page.locator("section[aria-label=Leases] tbody tr")).to_have_count(1)
    await act(page, "Pause")
    await act(page, "Seek", to="offset", offset="2")
    await page.get_by_label("to confirm").fill(scratch)
    await page.get_by_role("button", name="Skip the jobs").click()
    await expect(page.locator("dialog")).to_contain_text("It has moved in partition 0 from offset 3 to 2.")
    await page.get_by_role("button", name="Close").click()
    await expect(page.locator("section[aria-label^=Undelivered] [data-label=Messages]")).to_have_text(["0", "4"])
    await opened(page, shop.url, f"#/topics/{scratch}/messages/{held['id']}")
    await expect(page.locator("main")).to_contain_text("Deliveries are paused. 1 message will be delivered first.")
    await opened(page, shop.url, consumer)
    await act(page, "Resume")
    await expect(page.locator("#toast")).to_have_text("Resumed scratch.")
    await act(page, "Delete consumer")
    await expect(page.locator("main")).to_contain_text("No worker has asked for this topic's jobs yet.")


async def test_a_token_sees_and_does_only_what_its_roles_allow(browser: Browser, page: Page, shop: Shop) -> None:
    secret = (await shop.call("POST", "tokens", {"name": "shop", "roles": ["consume:orders"]}))["token"]
    async with visiting(browser) as own:
        await opened(own, shop.url)
        assert await findings(own) == []
        for text, expected in (("wrong", "The token is unknown"), (secret, "1 topic on 1 node")):
            await own.get_by_label("Token").fill(text)
            await own.keyboard.press("Enter")
            await expect(own.locator("main")).to_contain_text(expected)
        await expect(own.locator(".tile > b")).to_contain_text(["5", "0", "30", "40", "45"])
        assert not re.search("webhooks|empty-|long-name|Tokens", await own.locator("body").inner_text())
        assert await own.evaluate("[localStorage.length, document.cookie]") == [0, ""]
        await opened(own, shop.url, "#/topics/orders/settings")
        await expect(own.get_by_label("leaseMs")).to_be_disabled()
        await expect(own.locator("main button")).to_have_count(0)
        await opened(own, shop.url, "#/topics/orders/consumers/billing/dead")
        await expect(names(own)).to_have_count(25)
        await expect(own.locator("main button, main [type=checkbox]")).to_have_text(["Refresh"])

        await opened(page, shop.url, "#/tokens")
        await expect(page.locator("tr[data-key=shop]")).to_contain_text("consume:orders")
        await act(page, "Revoke: shop")
        await expect(own.get_by_role("heading", level=1)).to_have_text("Sign in")
        await own.get_by_role("button", name="Sign out").click()
        assert await own.evaluate("sessionStorage.length") == 0


async def test_a_publishers_token_follows_its_job_and_is_refused_nothing(
    browser: Browser, shop: Shop, scratch: str
) -> None:
    roles = [f"publish:{scratch}", f"track:{scratch}"]
    secret = (await shop.call("POST", "tokens", {"name": "web", "roles": roles}))["token"]
    job = await shop.call("POST", f"topics/{scratch}/messages", {"message": "private", "keepOutcomeMs": 600_000})
    async with browsing(browser, shop.url) as (page, complaints):
        await page.add_init_script(f"sessionStorage.setItem('falconq-token', '{secret}')")
        await opened(page, shop.url)
        await expect(page.get_by_role("link", name="Schedules")).to_have_count(0)
        await opened(page, shop.url, f"#/topics/{scratch}/messages/{job['id']}")
        await expect(page.get_by_role("region", name="Content")).to_contain_text("only to tokens with the role consume")
        await act(page, "Cancel job")
        await expect(page.locator(".title .badge")).to_have_text("Cancelled")
    assert complaints.console == []


async def test_a_token_for_one_topic_sees_no_other_through_a_flow_or_the_shards(
    browser: Browser, shop: Shop, scratch: str
) -> None:
    secret = (await shop.call("POST", "tokens", {"name": "one-topic", "roles": [f"consume:{scratch}"]}))["token"]
    job = await shop.call("POST", f"topics/{scratch}/messages", {"message": 1, "keepOutcomeMs": 600_000})
    [leased] = (await shop.call("POST", f"topics/{scratch}/consumers/c/pull", {}))["deliveries"]
    forward = {"ack": [leased["lease"]["id"]], "topic": "payroll", "messages": [{"message": 2}]}
    await shop.call("POST", f"topics/{scratch}/consumers/c/forward", forward)
    async with browsing(browser, shop.url) as (page, _):
        refused: list[str] = []
        page.on("response", lambda response: refused.append(response.url) if response.status == 403 else None)
        await page.add_init_script(f"sessionStorage.setItem('falconq-token', '{secret}')")
        await opened(page, shop.url, f"#/topics/{scratch}/messages/{job['id']}")
        for _ in range(3):
            await page.wait_for_event("response", lambda response: response.url.endswith(job["id"]))
        await expect(page.locator("main")).to_contain_text("in another topic")
        await expect(page.get_by_role("region", name="Steps")).to_contain_text("the role track or consume")
        assert ("payroll" in await page.content(), len(refused)) == (False, 1)
        await opened(page, shop.url, "#/shards")
        await expect(page.locator("main")).to_contain_text("All shards")
        await expect(page.locator("main")).not_to_contain_text("Messages")
    await shop.call("DELETE", "topics/payroll")
    await shop.call("DELETE", "tokens/one-topic")


@pytest.mark.parametrize(
    ("locations", "host", "prefix", "outcome"),
    [
        (PLAIN, "127.0.0.1", "", "Published message"),
        ("location /mq/ { proxy_pass http://falconq/; }", "127.0.0.1", "/mq", "Published message"),
        ("location / { proxy_pass http://falconq; proxy_set_header Host $host; }", LOCAL_NAME, "", "Host $http_host"),
    ],
    ids=["plain", "prefix", "host without its port"],
)
async def test_both_pages_work_behind_nginx_or_say_what_to_change(
    browser: Browser, shop: Shop, scratch: str, tmp_path: Path, *, locations: str, host: str, prefix: str, outcome: str
) -> None:
    await shop.publish(scratch, 1)
    # A plain proxy_pass sends its own target as Host, which is usually an address.
    with nginx(tmp_path, [], locations.replace("http://falconq", shop.url)) as proxy:
        url = proxy.replace("127.0.0.1", host) + prefix
        async with browsing(browser, url) as (page, complaints):
            await page.add_init_script(f"sessionStorage.setItem('falconq-token', '{ADMIN}')")
            await page.goto(f"{url}/#/topics/{scratch}")
            await act(page, "Publish", message="through a proxy")
            await expect(page.locator("body")).to_contain_text(outcome)
            await page.keyboard.press("Escape")
            await page.get_by_role("link", name="API").click()
            await expect(page.locator("#createMessage .example")).to_contain_text(f"{url}/v1/topics/orders/messages")
            await page.click("#getLiveness .try")
            await page.click("#getLiveness [name=send]")
            await expect(page.locator("#getLiveness form")).to_contain_text("200 OK")
            await page.get_by_role("link", name="Dashboard", exact=True).click()
            await expect(page.get_by_role("heading", level=1)).to_have_text("Overview")
    assert complaints.elsewhere == []


async def test_without_its_scripts_the_page_says_what_a_proxy_must_forward(browser: Browser, shop: Shop) -> None:
    async with visiting(browser) as page:
        await page.route("**/main.js", lambda route: route.abort())
        await page.goto(f"{shop.url}/dashboard")
        await expect(page.locator("main")).to_contain_text("A proxy must forward those files")


async def test_a_cluster_shows_workers_on_other_nodes_a_new_leader_and_outlives_its_node(
    browser: Browser, tmp_path: Path
) -> None:
    async with Http() as http, visiting(browser) as page:
        cluster = Cluster(tmp_path, http, election_timeout_min_ms=1500, election_timeout_max_ms=2000)
        for node, port in zip(cluster.nodes.values(), free_ports(3), strict=True):
            node.settings = node.settings | {"admin_address": f"127.0.0.1:{port}"}
        try:
            cluster.start()
            await cluster.wait_ready()
            leader, (watched, other) = await cluster.leader(), await cluster.followers()
            url = f"http://{watched.settings['admin_address']}"
            for path in ("jobs", "jobs/consumers/idle"):
                await http.call("PUT", f"{url}/v1/topics/{path}")
            await opened(page, url, "#/topics")
            await expect(page.locator("[data-label=Status]")).to_have_text("No workers")
            pull = http.call("POST", f"{other.url}/v1/topics/jobs/consumers/idle/pull", json={"waitMs": 20_000})
            waiting = asyncio.create_task(pull)
            await expect(page.locator("[data-label=Status]")).to_have_text("Keeping up")
            waiting.cancel()

            await opened(page, url, "#/cluster")
            await act(page, f"Transfer leadership: {other.name}")
            await expect(page.locator("section[aria-label=Elections]")).to_contain_text(f"{leader.name} handed over")
            watched.kill()
            await expect(page.locator("main")).to_contain_text(f"{watched.name} stopped responding")
            await page.locator("section[aria-label=Nodes]").get_by_role("link", name=watched.name).click()
            await expect(page.locator("main")).to_contain_text("This is the node's last report")
            await expect(page.locator(".health")).to_have_text("Degraded")
            watched.start()
            await expect(page.locator("main")).not_to_contain_text("stopped responding")
        finally:
            cluster.close()
