"""Takes the dashboard's pictures in docs/img, of a small shop on a local cluster: `python -m tests.e2e.screenshots`."""

import argparse
import asyncio
import math
import random
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.cluster.support.clients import Http
from tests.cluster.support.harness import Cluster
from tests.e2e.browser import launched, opened, visiting

PICTURES = Path(__file__).parents[2] / "docs" / "img"
Rate = Callable[[float], float]
"""The share of the run that has passed -> messages per second."""

PUBLISHED: dict[str, Rate] = {
    "orders": lambda at: 60 + 14 * math.sin(at * 11),
    "emails": lambda at: 35 + 8 * math.cos(at * 17) + 300 * math.exp(-(((at - 0.45) * 11) ** 2)),
    "thumbnails": lambda at: 22 + 6 * math.sin(at * 23),
    "webhooks": lambda _: 4,
}
WORKERS: dict[tuple[str, str], Rate] = {
    ("orders", "billing"): lambda at: 100 if at < 0.55 else 42,
    ("orders", "shipping"): lambda _: 150,
    ("emails", "sender"): lambda _: 75,
    ("thumbnails", "resizer"): lambda _: 60,
    ("webhooks", "partner-api"): lambda _: 20,
}
CUSTOMERS = ("acme", "globex", "initech", "umbrella")
ERROR = "ConnectError: api.partner.example refused the connection"
TRACEBACK = f"""  File "shop/webhooks.py", line 31, in deliver
    response = partner.post(event.url, json=event.payload)
  File "shop/partner.py", line 58, in post
    return self._http.post(url, json=json, timeout=10)
{ERROR}"""


async def run_shop(http: Http, url: str, seconds: int) -> None:
    chance = random.Random(1)

    async def publish(topic: str, count: float) -> None:
        batch = [
            {
                "message": {"order": chance.randrange(10**5), "total": chance.randrange(10**4) / 100},
                "priority": int(chance.random() < 0.2),
                "headers": {"source": "checkout"},
                "partitionKey": chance.choice(CUSTOMERS),
            }
            for _ in range(round(count * chance.uniform(0.85, 1.15)))
        ]
        await http.call("POST", f"{url}/{topic}/messages:batch", json=batch)

    async def work(path: str, count: float, held: list[str]) -> None:
        failed = (
            [{"id": held.pop(), "reason": "card declined"}]
            if held and "billing" in path and chance.random() < 0.1
            else []
        )
        nacks = [{"id": each, "error": ERROR, "traceback": TRACEBACK, "delayMs": 600_000} for each in held]
        if held:
            outcomes = {"nack": nacks} if "partner-api" in path else {"ack": held, "reject": failed}
            await http.call("POST", f"{path}/ack", json=outcomes)
        pulled = await http.call("POST", f"{path}/pull", json={"max": round(count)})
        assert pulled.status in (200, 204), pulled.body
        held[:] = [each["lease"]["id"] for each in pulled.body["deliveries"]] if pulled.status == 200 else []

    leases: dict[tuple[str, str], list[str]] = {name: [] for name in WORKERS}
    for topic in PUBLISHED:
        await http.call("PUT", f"{url}/{topic}", json={"workQueue": topic != "orders"})
    await http.call("POST", f"{url}/emails/messages:batch", json=[{"message": "reminder", "delayMs": 10**8}] * 240)
    loop = asyncio.get_running_loop()
    start = loop.time()
    for step in range(2 * seconds + 120):
        at = step / (2 * seconds)
        await asyncio.gather(
            *(publish(topic, rate(at) / 2) for topic, rate in PUBLISHED.items()),
            *(
                work(f"{url}/{name[0]}/consumers/{name[1]}", rate(at) / 2, leases[name])
                for name, rate in WORKERS.items()
            ),
        )
        await asyncio.sleep(start + (step + 1) / 2 - loop.time())


async def run_flow(http: Http, url: str) -> str:
    """Splits an album into photos, of which one is running and one has failed. Returns the id of the first job."""

    async def work(topic: str, verb: str, /, **body: object) -> Any:
        response = await http.call("POST", f"{url}/{topic}/consumers/worker/{verb}", json=body)
        assert response.status < 300, response.body
        return response.body

    async def take(topic: str, count: int) -> list[str]:
        pulled = await work(topic, "pull", max=count, leaseMs=600_000, waitMs=5_000)
        return [each["lease"]["id"] for each in pulled["deliveries"]]

    for topic in ("albums", "albums.photos", "albums.zips"):
        await http.call("PUT", f"{url}/{topic}", json={"workQueue": True})
        await http.call("PUT", f"{url}/{topic}/consumers/worker")
    album = {"message": {"name": "summer"}, "partitionKey": "acme", "keepOutcomeMs": 600_000}
    published = await http.call("POST", f"{url}/albums/messages", json=album)
    photos = [{"message": f"photo-{number}.jpg"} for number in range(6)]
    final = {"topic": "albums.zips", "job": {"message": "summer"}}
    await work("albums", "forward", ack=await take("albums", 1), topic="albums.photos", messages=photos, finalJob=final)
    *done, failed, running = await take("albums.photos", 5)
    await work(
        "albums.photos",
        "ack",
        complete=[{"id": each, "result": "resized"} for each in done],
        reject=[{"id": failed, "reason": "The file is not an image."}],
        progress=[{"id": running, "progress": 0.4}],
    )
    return published.body["id"]


async def take_pictures(http: Http, url: str) -> None:
    async with launched() as browser:
        async with visiting(browser) as page:
            await page.set_viewport_size({"width": 1440, "height": 838})
            await opened(page, url)
            await page.screenshot(path=PICTURES / "dashboard-light.png")
        async with visiting(browser, scheme="dark") as page:
            await page.set_viewport_size({"width": 1280, "height": 720})
            await opened(page, url, "#/topics/webhooks/retrying?key=acme")
            await page.get_by_role("button", name="Select all that match").click()
            await page.get_by_text("selected: all that match").wait_for()
            await page.screenshot(path=PICTURES / "dashboard-dark.png")
            await page.emulate_media(color_scheme="light")
            await page.locator("tbody th a").first.click()
            await page.get_by_role("heading", name="Traceback").wait_for()
            await page.screenshot(path=PICTURES / "dashboard-job.png", full_page=True)
            await page.set_viewport_size({"width": 1280, "height": 740})
            await opened(page, url, f"#/topics/albums/messages/{await run_flow(http, f'{url}/v1/topics')}")
            await page.get_by_role("region", name="Steps").locator(".meter").wait_for()
            await page.screenshot(path=PICTURES / "dashboard-flow.png")


async def main(directory: Path, seconds: int) -> None:
    async with Http() as http:
        cluster = Cluster(directory, http, election_timeout_min_ms=1500, election_timeout_max_ms=2000)
        try:
            cluster.start()
            await cluster.wait_ready()
            async with asyncio.TaskGroup() as tasks:
                shop = tasks.create_task(run_shop(http, f"{cluster['n1'].url}/v1/topics", seconds))
                await asyncio.sleep(seconds)
                await take_pictures(http, cluster["n1"].url)
                shop.cancel()
        finally:
            cluster.close()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=180, help="how long the shop runs first, to fill the charts")
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(main(Path(folder), parser.parse_args().seconds))
