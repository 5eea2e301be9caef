"""Samples and draws the nodes' use of memory, disk space and file descriptors.

Samples come from psutil and the data directories, so they cost the nodes nothing. A node that is down has no sample.
"""

import asyncio
import csv
import os
import subprocess
import time
from collections.abc import Callable, Sequence
from html import escape
from io import StringIO
from pathlib import Path
from typing import NamedTuple, Protocol

import psutil

PERIOD_SECONDS = 1.0
MIB = 1 << 20


class Sampled(Protocol):
    """A node that can be sampled."""

    @property
    def name(self) -> str: ...

    @property
    def data(self) -> Path: ...

    @property
    def process(self) -> subprocess.Popen[bytes] | None: ...

    @property
    def is_running(self) -> bool: ...


class Sample(NamedTuple):
    """The resource use of one node at one time."""

    seconds: float
    """The time since the first sample."""
    node: str
    resident_bytes: int
    file_bytes: int
    """The apparent size of all files in the data directory."""
    file_count: int
    descriptor_count: int
    journal_bytes: int = 0
    store_bytes: int = 0
    """The size of the store that is in use."""
    snapshot_bytes: int = 0
    """The size of the other stores: snapshots that are arriving, and stores that a snapshot has replaced."""
    anonymous_bytes: int = 0
    """The resident memory without mapped files, such as the store's tables, which the kernel can reclaim."""


class Point(NamedTuple):
    """One point of the line with this name."""

    seconds: float
    name: str
    value: float


async def watch(nodes: Sequence[Sampled], into: list[Sample]) -> None:
    """Appends samples to `into` until it is cancelled."""
    begin = time.monotonic()
    while True:
        for node in nodes:
            sample = await asyncio.to_thread(_sample, node, time.monotonic() - begin)
            if sample is not None:
                into.append(sample)
        await asyncio.sleep(PERIOD_SECONDS)


def _sample(node: Sampled, seconds: float) -> Sample | None:
    process = node.process
    if process is None or not node.is_running:
        return None
    try:
        # `ip netns exec` and the other wrappers exec their command, so the started process is the node.
        found = psutil.Process(process.pid)
        memory, descriptors = found.memory_info(), found.num_fds()
    except psutil.Error:
        return None
    sizes = _sizes(node.data)
    stores = _sizes(node.data / "store")
    in_use = sum(_sizes(_store_in_use(node.data)).values())
    return Sample(
        seconds=seconds,
        node=node.name,
        resident_bytes=memory.rss,
        file_bytes=sum(sizes.values()),
        file_count=len(sizes),
        descriptor_count=descriptors,
        journal_bytes=sum(_sizes(node.data / "journal").values()),
        store_bytes=in_use,
        snapshot_bytes=max(0, sum(stores.values()) - in_use),
        anonymous_bytes=memory.rss - memory.shared,
    )


def _store_in_use(data: Path) -> Path:
    pointer = data / "store" / "CURRENT"
    try:
        return pointer.with_name(pointer.read_text())
    except OSError:
        return pointer.with_name("0")


def _sizes(directory: Path) -> dict[Path, int]:
    """Returns the sizes of all files below the directory, except those that are deleted meanwhile."""
    found: dict[Path, int] = {}
    for path, _, names in os.walk(directory):
        for name in names:
            try:
                found[Path(path) / name] = (Path(path) / name).stat().st_size
            except OSError:
                continue
    return found


def write_samples(path: Path, samples: Sequence[Sample]) -> None:
    """Writes the samples as CSV."""
    with path.open("w", newline="") as file:
        table = csv.writer(file)
        table.writerow(Sample._fields)
        table.writerows(sample._replace(seconds=round(sample.seconds, 1)) for sample in samples)


def highest(samples: Sequence[Sample], value: Callable[[Sample], int], *, after: float, until: float) -> int:
    """Returns any node's highest value between `after` and `until`, which are fractions of the run."""
    length = max((sample.seconds for sample in samples), default=0.0)
    return max((value(s) for s in samples if after * length <= s.seconds <= until * length), default=0)


def pictures(samples: Sequence[Sample]) -> str:
    """Draws memory and disk use over time, as HTML with two SVGs."""
    if not samples:
        return ""
    return "".join(
        f"<h2>{escape(name)}</h2>{picture(samples, value)}"
        for name, value in (
            ("Memory of each node, MiB", lambda sample: sample.resident_bytes / MIB),
            ("Files of each node, MiB", lambda sample: sample.file_bytes / MIB),
        )
    )


def picture(samples: Sequence[Sample], value: Callable[[Sample], float]) -> str:
    """Draws one value of each node over time, as SVG."""
    return chart([Point(sample.seconds, sample.node, value(sample)) for sample in samples])


def chart(points: Sequence[Point]) -> str:
    """Draws one line for each name, as SVG."""
    from matplotlib.figure import Figure  # noqa: PLC0415 (It is slow to import, and needed only after a run.)

    figure = Figure(figsize=(11, 2), layout="constrained")
    axes = figure.subplots()
    for name in sorted({point.name for point in points}):
        line = [point for point in points if point.name == name]
        axes.plot([point.seconds for point in line], [point.value for point in line], label=name)
    axes.set(xlabel="seconds", xlim=(0, None), ylim=(0, None))
    if points:
        figure.legend(loc="outside right upper")
    drawn = StringIO()
    figure.savefig(drawn, format="svg")
    text = drawn.getvalue()
    return text[text.index("<svg") :]  # A page can't hold the XML declaration.
