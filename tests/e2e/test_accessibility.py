"""axe finds nothing serious on any page, neither in light on a wide screen nor in dark on a narrow one."""

from __future__ import annotations

from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path
from typing import Literal

from playwright.async_api import Page

from tests.e2e.browser import browsing
from tests.e2e.test_dashboard import opened
from tests.e2e.test_docs_page import OPEN_ALL
from tests.e2e.test_pages import Feed, feeding
from tests.unit.gateway.rig import running_gateway

AXE = files("axe_playwright_python").joinpath("axe.min.js").read_text()
FINDINGS = """async (rules) => (await axe.run({ rules })).violations
  .filter((found) => ["serious", "critical"].includes(found.impact))
  .flatMap((found) => found.nodes.map((node) => `${found.id}: ${found.help}: ${node.html.slice(0, 200)}`))"""
SHORTEN = """() => {
  for (const list of document.querySelectorAll("#list ul, #operations section, #shapes"))
    [...list.querySelectorAll(":scope > li, :scope > article")].slice(1).forEach((more) => more.remove());
  return document.querySelectorAll("#operations article").length; }"""
"""Leaves one operation of each group, and one shape: all are built alike, and axe takes long for all of them."""
LOOKS: Sequence[tuple[Literal["light", "dark"], int]] = (("light", 1280), ("dark", 400))


async def findings(page: Page, what: str, *, without: Sequence[str] = ()) -> list[str]:
    """What axe finds serious or critical on the page as it stands, in each of its looks, without these rules."""
    rules = {rule: {"enabled": False} for rule in without}
    found = []
    await page.evaluate(AXE)
    for scheme, width in LOOKS:
        await page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
        await page.set_viewport_size({"width": width, "height": 900})
        found += [f"{what}, {scheme}: {finding}" for finding in await page.evaluate(FINDINGS, rules)]
    return found


async def fill(feed: Feed) -> None:
    """A dead letter, a lease and a paused consumer: what pages show only then."""
    consumer = "/v1/topics/feed/consumers/worker"
    pulled = await feed.ask("POST", f"{consumer}/pull", json={"max": 2})
    lease = pulled["deliveries"][0]["lease"]["id"]
    await feed.ask("POST", f"{consumer}/ack", json={"reject": [{"id": lease, "reason": "no such customer"}]})
    await feed.ask("POST", f"{consumer}/pause")


async def test_the_dashboard_has_no_barriers(tmp_path: Path) -> None:
    async with feeding(tmp_path) as feed, browsing(feed.node.url) as (page, _):
        await fill(feed)
        await opened(page, feed.node.url)
        await page.locator("section[aria-label=Consumers] tr[data-key='feed worker']").wait_for()
        found = await findings(page, "first page")
        for view, part in (("raft", "Elections"), (f"nodes/{feed.node.name}", "Facts")):
            await opened(page, feed.node.url, f"#/{view}")
            await page.locator(f"section[aria-label={part}] svg").first.wait_for()
            found += await findings(page, view)
        await opened(page, feed.node.url, "#/topics/feed")
        await page.locator("section[aria-label='Dead letters']", has_text="no such customer").wait_for()
        await page.locator("section[aria-label=Messages] tbody button").last.click()
        await page.locator("#found li").first.wait_for()
        found += await findings(page, "topic")
        await page.get_by_role("button", name="Delete feed").click()
        await page.locator("dialog[open]").wait_for()
        found += await findings(page, "dialog")
    assert found == []


async def test_the_page_that_asks_for_a_token_and_the_contract_have_no_barriers() -> None:
    async with running_gateway(admin_tokens=["of-admins"]) as rig, browsing(rig.url) as (page, _):
        await opened(page, rig.url)
        await page.locator("input[name=token]").wait_for()
        found = await findings(page, "token")
        await page.goto(f"{rig.url}/v1/docs")
        await page.wait_for_selector("body[data-ready]")
        await page.evaluate(OPEN_ALL)
        assert await page.evaluate(SHORTEN) > 5
        # Contrast takes axe ten times as long as all else, and test_docs_page.py measures it on the whole page.
        found += await findings(page, "contract", without=["color-contrast"])
    assert found == []
