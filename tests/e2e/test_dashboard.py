"""/dashboard in a real browser: it shows what the API answers, and outlives the node that it came from."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Literal

import pytest
from playwright.async_api import Page, expect

from tests.cluster.clients import Http
from tests.cluster.harness import Cluster
from tests.cluster.processes import free_ports
from tests.cluster.test_cluster_events import shows_all
from tests.cluster.waiting import until
from tests.e2e.browser import browsing, visiting
from tests.e2e.test_docs_page import CONTRAST, CONTRAST_MIN
from tests.unit.gateway.rig import running_gateway

WAIT_MS = 60_000
"""Far beyond what anything here takes: it only bounds a test that fails."""
DISK = """(disk) => { const width = (part) => disk.querySelector(part).getAttribute("width");
  return [parseInt(disk.textContent), 100 * width(".used") / width(".rest")]; }"""
"""Percent in the text, and in the bar."""


@asynccontextmanager
async def running_cluster(directory: Path, *, has_admin_addresses: bool = False) -> AsyncIterator[Cluster]:
    async with Http() as http:
        # The start of a browser must not cause an election.
        cluster = Cluster(directory, http, election_timeout_min_ms=1500, election_timeout_max_ms=2000)
        if has_admin_addresses:
            for node, port in zip(cluster.nodes.values(), free_ports(3), strict=True):
                node.settings = node.settings | {"admin_address": f"127.0.0.1:{port}"}
        try:
            cluster.start()
            await cluster.wait_ready()
            yield cluster
        finally:
            cluster.close()


async def opened(page: Page, url: str, view: str = "") -> None:
    page.set_default_timeout(WAIT_MS)
    await page.goto(f"{url}/dashboard{view}")
    await page.wait_for_selector("body[data-ready=yes]")


@pytest.mark.parametrize(("scheme", "width"), [("light", 1280), ("dark", 400)])
async def test_the_page_shows_what_the_api_answers_and_is_readable(
    scheme: Literal["light", "dark"], width: int, tmp_path: Path
) -> None:
    async with running_gateway() as rig, browsing(rig.url, scheme=scheme, width=width) as (page, complaints):
        await opened(page, rig.url)
        row = page.locator("section[aria-label=Topics] tr[data-key=orders]")
        await row.locator("text=high 4").wait_for()
        assert await row.locator(".level").all_inner_texts() == ["high 4", "low 1"]
        consumer = page.locator("section[aria-label=Consumers] tr[data-key='orders billing']")
        assert await consumer.locator(".level").all_inner_texts() == ["high 1", "low 3"]
        text = await page.locator("main").inner_text()
        assert "2 of 1,000" in text
        assert not [word for word in ("[object", "undefined", "NaN", "null") if word in text]
        ratio, element = await page.evaluate(CONTRAST)
        assert ratio >= CONTRAST_MIN, element
        assert await page.evaluate("document.documentElement.scrollWidth") <= width
        await page.screenshot(path=Path(os.environ.get("FALCONQ_SHOTS", tmp_path)) / f"dashboard-{scheme}.png")
    assert complaints.elsewhere == []
    assert complaints.console == []


async def test_with_access_control_the_page_asks_for_a_token_and_shows_what_it_may_see() -> None:
    async with running_gateway(admin_tokens=["of-admins"]) as rig, browsing(rig.url) as (page, _):
        rig.tokens.give("app-1", "publish:orders")
        await opened(page, rig.url)
        await page.fill("input[name=token]", "wrong")
        await page.press("input[name=token]", "Enter")
        await page.locator("text=The node does not know this token").wait_for()
        await page.fill("input[name=token]", "app-1")
        await page.press("input[name=token]", "Enter")
        await page.locator("text=The token has no role that shows consumers").wait_for()
        assert await page.locator("section[aria-label=Topics] tbody tr").count() == 1
        assert await page.evaluate("[localStorage.length, document.cookie, location.href.includes('app')]") == [
            0,
            "",
            False,
        ]
        await page.click("text=Forget the token")
        await page.locator("input[name=token]").wait_for()
        assert await page.evaluate("sessionStorage.length") == 0


async def test_a_new_leader_is_seen_and_the_page_moves_on_when_its_own_node_dies(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as cluster, visiting() as page:
        errors: list[object] = []
        page.on("console", lambda message: errors.append(message.text))
        page.on("pageerror", lambda error: errors.append(error.stack))
        first = await cluster.leader()
        watched = (await cluster.followers())[0]
        await opened(page, watched.url)
        await page.locator(f".node.leads[data-key={first.name}]").wait_for()
        said, drawn = await page.locator(f".node[data-key={first.name}] dd", has_text="% used").evaluate(DISK)
        assert said == pytest.approx(drawn, abs=1)
        first.kill()
        await page.locator(f".node.gone[data-key={first.name}]").wait_for()
        second = await cluster.leader()
        await page.locator(f".node.leads[data-key={second.name}]").wait_for()
        await page.locator("ol.events", has_text=f"{second.name} became the leader in term").first.wait_for()
        await page.locator("ol.events", has_text=f": {first.name} was unreachable").wait_for()
        await page.get_by_role("link", name=first.name, exact=True).click()
        await page.locator(".note", has_text="This is its last report").wait_for()
        await page.locator("ol.events", has_text=f"can't reach {first.name}").wait_for()
        [third] = await cluster.followers()
        await page.get_by_role("link", name="Raft").click()
        await expect(page.locator("section[aria-label=Logs] .track")).to_have_count(3, timeout=WAIT_MS)
        await page.click(f"section[aria-label=Logs] tr[data-key={third.name}] a")
        await page.get_by_role("button", name=f"Make it the leader {third.name}").click()
        await page.click("dialog button.main")
        await page.get_by_role("link", name="Raft").click()
        await page.locator("section[aria-label=Elections] tr", has_text=f"{second.name} handed over").wait_for()
        await expect(page.locator("section[aria-label=Elections] th:has(.badge) a")).to_have_count(1, timeout=WAIT_MS)
        assert errors == []
        watched.kill()
        await page.wait_for_url(lambda url: not url.startswith(watched.url), timeout=WAIT_MS)
        await page.locator(".moved", has_text=f"{watched.name} stopped answering").wait_for()
        await page.locator(".pill.bad", has_text="No leader").wait_for()


@pytest.mark.parametrize(("watchers_max", "asked_as"), [(1, {"text/event-stream"}), (0, {"text/event-stream", "*/*"})])
async def test_the_page_follows_a_stream_and_asks_again_and_again_only_where_it_gets_none(
    watchers_max: int, asked_as: set[str]
) -> None:
    async with running_gateway(watchers_max=watchers_max) as rig, browsing(rig.url) as (page, _):
        asked: list[tuple[str, str]] = []
        page.on("request", lambda request: asked.append((request.url, request.headers.get("accept", "*/*"))))
        await opened(page, rig.url)
        rig.node.leader = None
        await page.locator(".pill.bad", has_text="No leader").wait_for()
        assert {kind for url, kind in asked if "cluster/overview" in url} == asked_as


async def test_where_operators_have_addresses_of_their_own_the_page_moves_to_one_of_those(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, has_admin_addresses=True) as cluster, Http() as http, visiting() as page:
        watched = cluster["n1"]
        await until("all members have reported", lambda: shows_all(http, watched))
        await opened(page, f"http://{watched.settings['admin_address']}", "#/nodes/n2")
        await page.get_by_role("link", name=str(cluster["n2"].settings["admin_address"])).wait_for()
        await page.screenshot(path=Path(os.environ.get("FALCONQ_SHOTS", tmp_path)) / "dashboard-node.png")
        watched.kill()
        await page.locator(".moved", has_text="n1 stopped answering").wait_for()
        await page.get_by_role("heading", name="n2").wait_for()
