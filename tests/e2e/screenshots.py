"""The pictures of the dashboard in docs/img, of a small shop on a local cluster: `python -m tests.e2e.screenshots`."""

from __future__ import annotations

import asyncio
import itertools
import math
import tempfile
from pathlib import Path

from playwright.async_api import Page

from tests.cluster.clients import Http
from tests.cluster.harness import Cluster
from tests.e2e.browser import visiting
from tests.e2e.test_dashboard import opened, running_cluster

PICTURES = Path(__file__).parents[2] / "docs" / "img"
CURVES_S = 26
"""Until the curves fill their pictures."""
WORKERS = (("orders", "billing", 6), ("orders", "shipping", 100), ("emails", "sender", 100))
"""(topic, consumer, messages in each round): billing is too slow."""


async def shop(http: Http, url: str) -> None:
    for step in itertools.count():
        for topic, count in (("orders", 14 + 8 * math.sin(step / 7)), ("emails", 6 + 4 * math.cos(step / 11))):
            batch = [{"message": {"order": 100 * step + n}, "priority": int(n % 4 == 0)} for n in range(round(count))]
            await http.call("POST", f"{url}/{topic}/messages:batch", json=batch)
        for topic, consumer, count in WORKERS:
            await http.call("POST", f"{url}/{topic}/consumers/{consumer}/pull", json={"max": count, "autoCommit": True})
        await asyncio.sleep(0.2)


async def take(page: Page, name: str, width: int = 1280, height: int = 1000) -> None:
    await page.set_viewport_size({"width": width, "height": height})
    await page.evaluate("scrollTo(0, 0)")
    await page.screenshot(path=PICTURES / f"dashboard-{name}.png", animations="disabled")


async def tour(page: Page, cluster: Cluster, http: Http, url: str) -> None:
    await asyncio.sleep(CURVES_S)
    billing = f"{url}/orders/consumers/billing"
    for count in (5, 3):
        pulled = await http.call("POST", f"{billing}/pull", json={"max": count, "leaseMs": 20_000 * count})
    rejected = {"id": pulled.body["deliveries"][0]["lease"]["id"], "reason": "no such customer"}
    await http.call("POST", f"{billing}/ack", json={"reject": [rejected]})
    waiting = await http.call("POST", f"{url}/orders/messages", json={"message": {"order": 17}})
    await page.locator(".tile.bad").wait_for()
    await take(page, "light")
    await take(page, "narrow", 400)
    await page.emulate_media(color_scheme="dark")
    await page.click("section[aria-label=Topics] tr[data-key=orders] a")
    await page.locator("section[aria-label=Workers] tbody tr").first.wait_for()
    await page.fill("form[data-do=explain] input", waiting.body["id"])
    await page.press("form[data-do=explain] input", "Enter")
    await page.locator("#found li").first.wait_for()
    await take(page, "dark")
    await page.emulate_media(color_scheme="light")
    await page.get_by_role("link", name="Raft").click()
    (await cluster.leader()).kill()
    await asyncio.sleep(CURVES_S / 3)
    await take(page, "raft", height=760)


async def main(directory: Path) -> None:
    async with running_cluster(directory) as cluster, Http() as http, visiting() as page:
        watched, other = await cluster.followers()
        await opened(page, watched.url)
        await http.call("POST", f"{watched.url}/v1/cluster/leader", json={"to": other.name})
        async with asyncio.TaskGroup() as tasks:
            load = tasks.create_task(shop(http, f"{watched.url}/v1/topics"))
            await tour(page, cluster, http, f"{watched.url}/v1/topics")
            load.cancel()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(main(Path(folder)))
