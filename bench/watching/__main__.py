"""What it costs to watch a cluster: `make bench-watching`.

Rules:
- Figures are processor time, so waiting for other programs is not counted.
- With and without are measured in turns, on the same processes.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain
from operator import sub
from pathlib import Path
from statistics import mean, median, stdev
from typing import Any

import aiohttp

from bench.peers.falconq import FalconQ
from bench.peers.servers import MEMBERS, PUBLISH
from falconq_cluster.config.settings import Settings
from tests.collector import running_collector
from tests.e2e.browser import visiting
from tests.e2e.test_dashboard import opened

SCRAPE_EVERY_S = 15
MANY = 5000
VIEWS = ("",) * 6 + ("#/raft", "#/nodes/n0", "#/topics/t1", "#/topics/t2")


class MeasuredNodes(FalconQ):
    """Three nodes that measure themselves."""

    def __init__(self, directory: Path, settings: dict[str, object]) -> None:
        super().__init__(directory)
        self._settings = {f"FALCONQ_{name.upper()}": str(value) for name, value in settings.items()}

    def spawn(self, name: str, *command: str, **environment: str) -> None:
        words = ["bench.watching.node" if word == "falconq_cluster" else word for word in command]
        super().spawn(name, *words, **environment | self._settings)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self._ports[self.leader]}"

    def noted(self, file: str) -> list[Any]:
        return [json.loads(line) for line in (self.directory / file).read_text().splitlines()]

    async def scrape(self, times: int) -> str:
        headers = {"Accept": "application/openmetrics-text"}
        for _ in range(times):
            async with aiohttp.request("GET", f"{self.url}/metrics", headers=headers, raise_for_status=True) as answer:
                text = await answer.text()
        return text

    async def fill(self, topics_count: int, consumers: str) -> None:
        """Each consumer, named by one letter, has a message in flight and lags at both priorities."""
        batch = [{"message": 1, "priority": priority} for priority in ("low", "high", "high")]
        numbers = iter(range(topics_count))

        async def work() -> None:
            for number in numbers:
                pulls = [(f"consumers/{name}/pull", {"leaseMs": 600_000}) for name in consumers]
                for path, body in (("messages:batch", batch), *pulls):
                    async with session.post(f"/v1/topics/t{number}/{path}", json=body) as answer:
                        await answer.read()

        async with aiohttp.ClientSession(self.url, raise_for_status=True) as session:
            await asyncio.gather(*(work() for _ in range(64)))


@contextmanager
def running(**settings: object) -> Iterator[MeasuredNodes]:
    with tempfile.TemporaryDirectory() as folder:
        nodes = MeasuredNodes(Path(folder), settings)
        try:
            nodes.start()
            yield nodes
        finally:
            nodes.stop()


async def publishes(seconds: int, *, is_traced: bool) -> None:
    # Tracing is on half of the time, so it gets half of its bound, rounded up.
    bound = -(-Settings().traces_per_second_max // 2)
    async with running_collector() as collector:
        with running(traces_url=collector.url if is_traced else "", traces_per_second_max=bound) as nodes:
            leader, publish = str(nodes.leader), nodes.works()[PUBLISH]
            await asyncio.to_thread(publish, 1)
            await nodes.scrape(3)
            nodes.processes[leader].send_signal(signal.SIGUSR1)
            own_s, all_s = nodes.busy_s(leader), nodes.busy_s()
            load = await asyncio.to_thread(publish, seconds)
            own_s, all_s = nodes.busy_s(leader) - own_s, nodes.busy_s() - all_s
            blocks, scrape_s = nodes.noted("slices"), median(map(sum, nodes.noted("scrapes")))
    assert bool(collector.spans) == any(each["exporting"] for each in blocks) == is_traced
    more_s = [(each["on"][0] + each["exporting"]) / each["on"][1] - each["off"][0] / each["off"][1] for each in blocks]
    scraping_s = scrape_s * seconds / SCRAPE_EVERY_S
    own_cost_s = mean(more_s) * load.count + scraping_s
    cost_s = own_cost_s + (len(MEMBERS) - 1) * scraping_s
    print(
        f"{'metrics and traces' if is_traced else 'metrics'}: {1e6 * cost_s / load.count:.2f} µs a publish "
        f"(standard error {1e6 * stdev(more_s) / len(more_s) ** 0.5:.2f}) of {1e6 * all_s / load.count:.0f} µs: "
        f"{cost_s / all_s:.1%} of all nodes, {own_cost_s / own_s:.1%} of the asked one; "
        f"{load.count / load.seconds:,.0f} publishes a second, {len(collector.spans)} spans, "
        f"{1000 * sum(each['exporting'] for each in blocks):.0f} ms to send them, {1000 * scrape_s:.0f} ms a scrape"
    )


async def dashboards(seconds: int) -> None:
    async def share() -> float:
        await asyncio.sleep(1)  # For what a page reads once.
        before_s = nodes.busy_s(str(nodes.leader))
        await asyncio.sleep(seconds / 6)
        return (nodes.busy_s(str(nodes.leader)) - before_s) / (seconds / 6)

    with running() as nodes:
        await nodes.fill(100, "ab")
        async with visiting() as first:
            pages, pairs = [await first.context.browser.new_page() for _ in VIEWS], []
            for _ in range(3):
                await asyncio.gather(*(page.goto("about:blank") for page in pages))
                without = await share()
                await asyncio.gather(*(opened(page, nodes.url, view) for page, view in zip(pages, VIEWS, strict=True)))
                pairs.append((without, await share()))
                assert not any([await page.evaluate("document.hidden") for page in pages])
    each = ", ".join(f"{without:.1%} -> {watched:.1%}" for without, watched in pairs)
    print(f"ten dashboards: {median(watched - without for without, watched in pairs):.1%} of a core ({each})")


async def scrapes(_seconds: int) -> None:
    for named in (Settings().metrics_topics_max, MANY):
        with running(metrics_topics_max=named, metrics_consumers_max=named) as nodes:
            await nodes.fill(MANY, "a")
            text = await nodes.scrape(5)
            found, collections = nodes.noted("scrapes"), nodes.noted("collections")
        lag = sum(float(row.split()[1]) for row in text.splitlines() if row.startswith("falconq_consumer_lag"))
        assert lag == 2 * MANY, "no consumer is left out"
        longest = ", ".join(f"{1000 * max(turns):.1f}" for turns in found)
        own_s = max(map(sub, chain(*found), chain(*collections)))
        print(
            f"scrape with {named} of {MANY} by name: longest turns {longest} ms, "
            f"at most {1000 * own_s:.1f} ms without collections of garbage; "
            f"{1000 * median(map(sum, found)):.0f} ms in all, {len(text) / 1e6:.1f} MB"
        )


def main() -> None:
    parts = {
        "metrics": partial(publishes, is_traced=False),
        "traces": partial(publishes, is_traced=True),
        "dashboards": dashboards,
        "scrape": scrapes,
    }
    parser = argparse.ArgumentParser(description="What it costs to watch a cluster.")
    parser.add_argument("--only", choices=list(parts))
    parser.add_argument("--seconds", type=int, default=70)
    arguments = parser.parse_args()
    for name in [arguments.only] if arguments.only else parts:
        asyncio.run(parts[name](arguments.seconds))


if __name__ == "__main__":
    main()
