"""Draws how long each tenant's jobs wait on three nodes, with and without fairness, while one tenant floods."""

import statistics
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from bench.compare import running
from bench.falconq import ROOT, FalconQ
from bench.tables import markdown
from falconq_cluster.client import Client, NewMessage
from falconq_cluster.common.units import format_duration

FLOOD, FLOOD_COUNT = "acme", 2000
QUIET, QUIET_ROUNDS, QUIET_PAUSE_S = ("birch", "cedar", "dune"), 20, 0.1
WORKERS, JOB_S = 4, 0.01
PICTURE = ROOT / "build" / "bench" / "fairness.svg"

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
    return format_duration(round(1000 * seconds))


def _draw(runs: dict[str, Waits]) -> None:
    # The other benchmarks share this process, and would carry the library in each garbage collection.
    from matplotlib.figure import Figure  # noqa: PLC0415

    figure = Figure(figsize=(7.5, 3.5), layout="constrained")
    for axes, (fairness, waits) in zip(figure.subplots(len(runs), sharex=True), runs.items(), strict=True):
        labels = [f"{tenant}, {len(seconds):,} jobs" for tenant, seconds in waits.items()]
        medians = [statistics.median(seconds) for seconds in waits.values()]
        bars = axes.barh(labels, medians, color=["#e4572e" if tenant == FLOOD else "#2e86ab" for tenant in waits])
        axes.bar_label(bars, list(map(_shown, medians)), padding=4)
        axes.set_title(f"Median wait with fairness: {fairness}", loc="left")
        axes.invert_yaxis()
        axes.margins(x=0.1)
    figure.supxlabel("seconds", fontsize="medium")
    figure.savefig(PICTURE)


def measure() -> Iterator[str]:
    with running(FalconQ) as nodes:
        runs = {fairness: _run(nodes.url, fairness) for fairness in ("none", "key")}
    PICTURE.parent.mkdir(parents=True, exist_ok=True)
    _draw(runs)
    rows = []
    for tenant in (FLOOD, *QUIET):
        cells = (f"{_shown(statistics.median(each[tenant]))}, {_shown(max(each[tenant]))}" for each in runs.values())
        rows.append((tenant, *cells))
    yield markdown(("median and longest wait", "without fairness", "with fairness"), rows)
    yield f"\nThe picture is {PICTURE.relative_to(ROOT)}."
