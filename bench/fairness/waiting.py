"""Draws how long each tenant's jobs wait on three nodes, with and without fairness, while one tenant floods."""

from __future__ import annotations

import statistics
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from bench.compare import running
from bench.falconq import ROOT, FalconQ
from falconq_cluster.client import Client, NewMessage

FLOOD, FLOOD_COUNT = "acme", 2000
QUIET, QUIET_ROUNDS, QUIET_PAUSE_S = ("birch", "cedar", "dune"), 20, 0.1
WORKERS, JOB_S = 4, 0.01
PICTURE = ROOT / "build" / "bench" / "fairness.svg"
WIDTH, LEFT, RIGHT, ROW = 720, 150, 90, 24

Waits = dict[str, list[float]]


def _run(url: str, fairness: str) -> Waits:
    """Returns the seconds that each tenant's jobs have waited."""
    waits: Waits = {tenant: [] for tenant in (FLOOD, *QUIET)}
    total, flooded = FLOOD_COUNT + QUIET_ROUNDS * len(QUIET), threading.Event()
    topic, deadline = f"jobs-{fairness}", time.monotonic() + 60

    def work() -> None:
        flooded.wait()
        with Client(url) as own:
            while sum(map(len, waits.values())) < total and time.monotonic() < deadline:
                for job in own.pull(topic, "workers", count=1, wait_ms=200):
                    waits[job.partition_key or ""].append(time.monotonic() - job.message)
                    time.sleep(JOB_S)
                    job.ack()

    with Client(url) as client, ThreadPoolExecutor(WORKERS) as pool:
        client.put_topic(topic, {"fairness": fairness})
        workers = [pool.submit(work) for _ in range(WORKERS)]
        try:
            for _ in range(FLOOD_COUNT // 500):
                client.publish_batch(topic, [NewMessage(time.monotonic(), partition_key=FLOOD) for _ in range(500)])
        finally:
            flooded.set()
        for _ in range(QUIET_ROUNDS):
            for tenant in QUIET:
                client.publish(topic, time.monotonic(), partition_key=tenant)
            time.sleep(QUIET_PAUSE_S)
        for worker in workers:
            worker.result()
    return waits


def _shown(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds >= 1 else f"{1000 * seconds:.0f} ms"


def _picture(runs: dict[str, Waits]) -> str:
    longest = max(statistics.median(each) for waits in runs.values() for each in waits.values())
    parts, y = [], 4
    for fairness, waits in runs.items():
        y += ROW + 6
        parts.append(f'<text x="12" y="{y - 8}" font-weight="bold">Median wait with fairness: {fairness}</text>')
        for tenant, seconds in waits.items():
            median = statistics.median(seconds)
            length = max((WIDTH - LEFT - RIGHT) * median / longest, 1.5)
            colour = "#e4572e" if tenant == FLOOD else "#2e86ab"
            parts += (
                f'<text x="{LEFT - 10}" y="{y + 14}" text-anchor="end">{tenant}, {len(seconds):,} jobs</text>',
                f'<rect x="{LEFT}" y="{y}" width="{length:.1f}" height="18" fill="{colour}"/>',
                f'<text x="{LEFT + length + 8:.1f}" y="{y + 14}">{_shown(median)}</text>',
            )
            y += ROW
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y + 10}">'
    ground = '<rect width="100%" height="100%" fill="#fff"/><g fill="#333" font-family="sans-serif" font-size="14">'
    return "\n".join([head, ground, *parts, "</g></svg>\n"])


def measure() -> Iterator[str]:
    with running(FalconQ) as nodes:
        runs = {fairness: _run(nodes.url, fairness) for fairness in ("none", "key")}
    PICTURE.parent.mkdir(parents=True, exist_ok=True)
    PICTURE.write_text(_picture(runs))
    yield "| median and longest wait | without fairness | with fairness |\n|---|---:|---:|"
    for tenant in (FLOOD, *QUIET):
        cells = (f"{_shown(statistics.median(each[tenant]))}, {_shown(max(each[tenant]))}" for each in runs.values())
        yield f"| {tenant} | {' | '.join(cells)} |"
    yield f"\nThe picture is {PICTURE.relative_to(ROOT)}."
