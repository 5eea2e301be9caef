"""Drives Debian's Chromium, and checks pages with axe.

Without Chromium a test is skipped, or fails if FALCONQ_REQUIRE_ALL is set.
"""

import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from importlib.resources import files
from pathlib import Path
from typing import Literal

import pytest
from playwright.async_api import Browser, Page, Route, async_playwright, expect

from tests.deploy.tools import tool

WAIT_MS = 60_000
"""Only a failing test waits this long."""
LOCAL_NAME = "site.example"
"""The browser resolves this name to the loopback address."""
ARGUMENTS = [
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    f"--host-resolver-rules=MAP {LOCAL_NAME} 127.0.0.1",
]
AXE = files("axe_playwright_python").joinpath("axe.min.js").read_text()
FINDINGS = """async () => (await axe.run({ resultTypes: ["violations"] })).violations
  .flatMap((found) => found.nodes.map((node) => `${found.id}: ${found.help}: ${node.html.slice(0, 200)}`))"""
LOOKS: Sequence[tuple[Literal["light", "dark"], int]] = (("dark", 400), ("light", 1280))

shared_loop = pytest.mark.asyncio(loop_scope="session")
"""Marks the tests that use the fixture `browser`."""
expect.set_options(timeout=WAIT_MS)


@dataclass(slots=True)
class Complaints:
    """Console messages, script errors, and requests to other addresses than the page's own."""

    console: list[str] = field(default_factory=list)
    elsewhere: list[str] = field(default_factory=list)


@asynccontextmanager
async def launched() -> AsyncIterator[Browser]:
    path = tool("chromium")
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=path, args=ARGUMENTS) as browser,
    ):
        yield browser


@asynccontextmanager
async def visiting(
    browser: Browser, *, scheme: Literal["light", "dark"] = "light", width: int = 1280
) -> AsyncIterator[Page]:
    """Opens a page with storage of its own."""
    async with await browser.new_context(color_scheme=scheme, viewport={"width": width, "height": 900}) as context:
        context.set_default_timeout(WAIT_MS)
        yield await context.new_page()


@asynccontextmanager
async def browsing(
    browser: Browser, url: str, *, scheme: Literal["light", "dark"] = "light", width: int = 1280
) -> AsyncIterator[tuple[Page, Complaints]]:
    """Opens a page that may send requests only to addresses below `url`."""
    complaints = Complaints()

    async def refuse(route: Route) -> None:
        complaints.elsewhere.append(route.request.url)
        await route.abort()

    async with visiting(browser, scheme=scheme, width=width) as page:
        page.on("console", lambda message: complaints.console.append(message.text))
        page.on("pageerror", lambda error: complaints.console.append(str(error.stack)))
        await page.route(re.compile(f"^(?!{re.escape(url)}|data:)"), refuse)
        yield page, complaints


async def opened(page: Page, url: str, view: str = "") -> None:
    """Opens a view of the dashboard."""
    await page.goto(f"{url}/dashboard{view}")
    await page.wait_for_selector("body[data-ready=yes]")


async def photograph(page: Page, stem: Path) -> None:
    """Saves the page as a phone and a desktop show it, in both themes, for a person to look at."""
    for width in (400, 1280):
        await page.set_viewport_size({"width": width, "height": 900})
        for scheme in ("dark", "light"):
            await page.emulate_media(color_scheme=scheme)
            await page.screenshot(path=f"{stem}-{width}-{scheme}.png")


async def findings(page: Page) -> list[str]:
    """Returns what axe finds at any severity, and any sideways scrolling, in dark and narrow and in light and wide."""
    found = []
    if not await page.evaluate("'axe' in window"):
        await page.evaluate(AXE)
    for scheme, width in LOOKS:
        await page.emulate_media(color_scheme=scheme)
        await page.set_viewport_size({"width": width, "height": 900})
        violations = await page.evaluate(FINDINGS)
        if (needed := await page.evaluate("document.documentElement.scrollWidth")) > width:
            violations.append(f"the page is {needed} pixels wide")
        found += [f"{page.url.partition('#')[2][:40]}, {scheme}: {text}" for text in violations]
    return found
