"""Samples and draws the nodes' use of memory, disk space and file descriptors.

Samples come from `/proc` and the data directories, so they cost the nodes nothing. A node that is down has no sample.
"""

from __future__ import annotations

import asyncio
import csv
import os
import subprocess
import time
from collections.abc import Callable, Sequence
from html import escape
from pathlib import Path
from typing import NamedTuple, Protocol

PERIOD_SECONDS = 1.0
WIDTH, HEIGHT, LEFT, NAME_WIDTH = 1100, 140, 60, 80
COLOURS = ("#2b59c3", "#e4572e", "#12722f", "#8a5a00", "#7b2d8b")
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
        pages, mapped_pages = map(int, Path(f"/proc/{process.pid}/statm").read_text().split()[1:3])
        descriptors = sum(1 for _ in Path(f"/proc/{process.pid}/fd").iterdir())
    except (OSError, ValueError):
        return None
    sizes = _sizes(node.data)
    stores = _sizes(node.data / "store")
    in_use = sum(_sizes(_store_in_use(node.data)).values())
    return Sample(
        seconds=seconds,
        node=node.name,
        resident_bytes=pages * os.sysconf("SC_PAGE_SIZE"),
        file_bytes=sum(sizes.values()),
        file_count=len(sizes),
        descriptor_count=descriptors,
        journal_bytes=sum(_sizes(node.data / "journal").values()),
        store_bytes=in_use,
        snapshot_bytes=max(0, sum(stores.values()) - in_use),
        anonymous_bytes=(pages - mapped_pages) * os.sysconf("SC_PAGE_SIZE"),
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
    length = max([1.0, *(point.seconds for point in points)])
    top = max([1.0, *(point.value for point in points)])
    size = f'viewBox="0 0 {WIDTH} {HEIGHT + 20}"'
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="system-ui,sans-serif" font-size="11" role="img">',
        f'<text x="0" y="12">{top:,.0f}</text><text x="0" y="{HEIGHT}">0</text>',
        f'<text x="{WIDTH - 50}" y="{HEIGHT + 16}" fill="#555">{length:.0f} s</text>',
    ]
    for number, name in enumerate(sorted({point.name for point in points})):
        colour = COLOURS[number % len(COLOURS)]
        line = " ".join(
            f"{LEFT + point.seconds / length * (WIDTH - LEFT):.1f},{HEIGHT - point.value / top * (HEIGHT - 14):.1f}"
            for point in points
            if point.name == name
        )
        parts.append(f'<polyline fill="none" stroke="{colour}" stroke-width="1.4" points="{line}"/>')
        parts.append(f'<text x="{LEFT + number * NAME_WIDTH}" y="{HEIGHT + 16}" fill="{colour}">{escape(name)}</text>')
    return "".join(parts) + "</svg>"
