"""The dashboard's page of a topic, in a real browser: what it shows and what it changes, and that it asks before."""

from __future__ import annotations

import re
from pathlib import Path

from playwright.async_api import Page, expect

from falconq_cluster.gateway.routes.operating.overview import TOPICS_SHOWN
from tests.e2e.browser import browsing
from tests.e2e.test_dashboard import opened
from tests.e2e.test_pages import feeding
from tests.unit.gateway.rig import running_gateway

expect.set_options(timeout=30_000)


async def confirm(page: Page, *, saying: str, **typed: str) -> None:
    """Answers the dialog that is open, and waits until it has happened."""
    dialog = page.locator("dialog[open]")
    await expect(dialog).to_contain_text(saying)
    for name, text in typed.items():
        control = dialog.locator(f"[name={name}]")
        await (control.select_option(text) if name == "to" else control.fill(text))
    await dialog.locator("button:not([type])").click()
    await expect(page.locator("dialog[open]")).to_have_count(0)


async def explained(page: Page, message: str, text: str) -> None:
    await page.fill("form[data-do=explain] input", message)
    await page.press("form[data-do=explain] input", "Enter")
    await expect(page.locator("#found")).to_contain_text(text)


async def rewind_after_two_mistakes(page: Page) -> None:
    for to, place, refusal in (("earliest", "3", "Choose a time or an offset"), ("offset", "", "a whole number")):
        await page.select_option("dialog [name=to]", to)
        await page.fill("dialog [name=place]", place)
        await page.press("dialog [name=place]", "Enter")
        await expect(page.locator("dialog .refused")).to_contain_text(refusal)
    await confirm(page, saying="All its leases end", to="earliest")


async def test_a_topic_is_looked_at_and_changed(tmp_path: Path) -> None:
    async with feeding(tmp_path) as feed, browsing(feed.node.url) as (page, complaints):
        await opened(page, feed.node.url, "#/topics/feed")
        consumer = page.locator("section[aria-label=Consumers] tbody tr")
        messages = page.locator("section[aria-label=Messages] tbody tr")
        await expect(messages).to_have_count(3)

        await page.get_by_role("button", name="Pause worker").click()
        await confirm(page, saying="receive no messages until you resume it")
        await expect(consumer).to_contain_text("paused")

        await page.fill("textarea", '{"number": 12345678901234567890}')
        await page.select_option("select[name=priority]", "high")
        await page.get_by_role("button", name="Publish").click()
        await expect(messages).to_have_count(4)
        await expect(messages.first).to_contain_text('{"number":12345678901234567890}')
        identifier = await messages.first.locator("button").inner_text()
        await explained(page, identifier, "worker waiting The consumer is paused")

        await page.get_by_role("button", name="Resume worker").click()
        await confirm(page, saying="receive messages again")
        await expect(consumer).to_contain_text("active")
        oldest = await messages.last.locator("button").inner_text()
        await explained(page, oldest, "1 message goes first")

        pulled = await feed.ask("POST", "/v1/topics/feed/consumers/worker/pull", json={"max": 1})
        lease = pulled["deliveries"][0]["lease"]["id"]
        await explained(page, identifier, "A worker has it")
        await expect(page.locator("section[aria-label=Workers] td")).to_contain_text(
            ["worker", "1", "0", "0 / 3", "in "]
        )
        rejected = {"reject": [{"id": lease, "reason": "no such customer"}]}
        await feed.ask("POST", "/v1/topics/feed/consumers/worker/ack", json=rejected)
        letters = page.locator("section[aria-label='Dead letters']")
        await expect(letters).to_contain_text("no such customer")
        await page.get_by_role("button", name="Move them back").click()
        await confirm(page, saying="All consumers of the topic receive them again")
        await expect(letters).to_have_count(0)

        await feed.ask("POST", "/v1/topics/feed/consumers/worker/pull", json={"max": 10, "autoCommit": True})
        await expect(consumer.locator(".trend b")).to_have_text("0")
        await page.get_by_role("button", name="Rewind or skip worker").click()
        await rewind_after_two_mistakes(page)
        await expect(consumer.locator(".trend b")).to_have_text("5")
        await expect(consumer.locator(".scale")).to_have_text(re.compile(r"peak 5, last [1-9]\d* s"))

        await page.get_by_role("button", name="Remove all messages feed").click()
        await page.fill("dialog [name=typed]", "food")
        await page.press("dialog [name=typed]", "Enter")
        await expect(page.locator("dialog")).to_contain_text("This is not feed. Nothing was done.")
        await confirm(page, saying="They are gone for every consumer", typed="feed")
        await expect(page.locator("#said")).to_have_text("5 messages were removed from feed")
        await page.get_by_role("button", name="Delete worker").click()
        await confirm(page, saying="Its position and its leases are lost")
        await expect(consumer).to_have_count(0)
        await page.get_by_role("button", name="Delete feed").click()
        await confirm(page, saying="gone for good", typed="feed")
        await expect(page.locator("section[aria-label=Topics] tbody th")).to_have_text(["feed.deaddead letters"])
    assert (complaints.console, complaints.elsewhere) == ([], [])


async def test_a_deed_that_the_token_does_not_allow_says_so_and_changes_nothing() -> None:
    async with running_gateway(admin_tokens=["of-admins"]) as rig, browsing(rig.url) as (page, _):
        rig.tokens.give("app-1", "consume:orders")
        await page.add_init_script("sessionStorage.setItem('falconq-token', 'app-1')")
        await opened(page, rig.url, "#/topics/orders")
        await page.get_by_role("button", name="Pause billing").click()
        await expect(page.locator("dialog")).to_contain_text("needs the role manage")
        await page.keyboard.press("Tab")
        await page.keyboard.press("Enter")
        await expect(page.locator("dialog .refused")).to_contain_text("lacks the role 'manage'")
        await page.keyboard.press("Escape")
        await expect(page.locator("dialog[open]")).to_have_count(0)
        assert ("pause", "orders", "billing") not in rig.service.asked


async def test_messages_are_shown_from_a_time_on(tmp_path: Path) -> None:
    async with feeding(tmp_path) as feed, browsing(feed.node.url) as (page, complaints):
        await opened(page, feed.node.url, "#/topics/feed")
        messages = page.locator("section[aria-label=Messages] tbody tr")
        await expect(messages).to_have_count(3)
        await page.select_option("select[name=order]", "time")
        for time, count in (("2200-01-01T00:00", 0), ("2020-01-01T00:00", 3)):
            await page.fill("input[name=at]", time)
            await page.get_by_role("button", name="Show").click()
            await expect(messages).to_have_count(count)
        await opened(page, feed.node.url, "#/topics/food")
        await expect(page.locator("main")).to_contain_text("There is no topic food")
    assert complaints.console == []


async def test_topics_are_shown_page_by_page(tmp_path: Path) -> None:
    async with feeding(tmp_path) as feed, browsing(feed.node.url) as (page, complaints):
        names = ["feed", *(f"t{number:03}" for number in range(TOPICS_SHOWN + 1))]
        for name in names[1:]:
            await feed.ask("PUT", f"/v1/topics/{name}", json={})
        await opened(page, feed.node.url)
        topics = page.locator("section[aria-label=Topics]")
        for button, shown in (("Next page", names[:TOPICS_SHOWN]), ("First page", names[TOPICS_SHOWN:])):
            await expect(topics.locator("tbody th")).to_have_text(shown)
            await expect(topics.get_by_role("button")).to_have_text([button])
            await topics.get_by_role("button", name=button).click()
        await expect(topics.locator("tbody th")).to_have_text(names[:TOPICS_SHOWN])
    assert complaints.console == []


async def test_more_dead_letters_are_shown_after_the_first_ones(tmp_path: Path) -> None:
    async with feeding(tmp_path) as feed, browsing(feed.node.url) as (page, complaints):
        await feed.ask("POST", "/v1/topics/feed/messages:batch", json=[{"message": number} for number in range(4)])
        pulled = await feed.ask("POST", "/v1/topics/feed/consumers/worker/pull", json={"max": 7})
        reasons = [f"reason {number}" for number in range(7)]
        leases = [each["lease"]["id"] for each in pulled["deliveries"]]
        rejected = [{"id": lease, "reason": reason} for lease, reason in zip(leases, reasons, strict=True)]
        await feed.ask("POST", "/v1/topics/feed/consumers/worker/ack", json={"reject": rejected})
        await opened(page, feed.node.url, "#/topics/feed")
        letters = page.locator("section[aria-label='Dead letters']")
        more = letters.get_by_role("button", name="Show more")
        await expect(letters.locator("tbody tr")).to_contain_text(reasons[:5])
        await expect(letters.locator("tbody tr")).to_have_count(5)
        await more.click()
        await expect(letters.locator("tbody tr")).to_contain_text(reasons)
        await expect(letters.locator("tbody tr")).to_have_count(7)
        await expect(more).to_have_count(0)
    assert complaints.console == []
