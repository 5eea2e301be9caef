"""`falconq top`: a cluster at a glance, again and again.

Rules:
- It goes on while nodes fail, and says so; what was seen last stays.
- `--once` prints one frame as text and ends; it has rates too.
"""

from __future__ import annotations

import asyncio
import os
import sys
import termios
import tty
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console, Group
from rich.live import Live
from rich.markup import escape
from rich.table import Table

from falconq_cluster.cli.common import (
    EXIT_USAGE,
    LOCAL,
    TIMEOUT_S,
    Timeout,
    Url,
    explained,
    stop,
)
from falconq_cluster.cli.targets import Target

if TYPE_CHECKING:
    from falconq_cluster.cli.overview import Overview, Watch

ONCE_ROWS = 20
FRAME_ROWS = 8
"""Lines of a frame that are no rows."""
GIB = 1 << 30
LEAVE = b"qQ\x1b"


def top(
    *,
    every_s: Annotated[float, typer.Option("--every", min=0.2, help="Seconds between two frames.")] = 2,
    once: Annotated[bool, typer.Option("--once", help="Print one frame and end.")] = False,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
) -> None:
    """Watch nodes, topics and consumers; q leaves."""
    if not once and not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise stop("top needs a terminal; --once prints a single frame", EXIT_USAGE)
    with explained(url):
        asyncio.run(_top(url, timeout, every_s, is_once=once))


async def _top(url: Target, timeout_s: float, every_s: float, *, is_once: bool) -> None:
    from falconq_cluster.cli.overview import Watch  # noqa: PLC0415 (as above)
    from falconq_cluster.client.connections.credentials import Credentials  # noqa: PLC0415 (the other commands start faster)

    watch = Watch(url.url, Credentials(url.token, url.ca_file), timeout_s=timeout_s if is_once else every_s)
    try:
        if is_once:
            await watch.look()
            await asyncio.sleep(every_s)
            Console(soft_wrap=True).print(frame(await watch.look(), row_count=ONCE_ROWS))
        else:
            await _show(watch, every_s)
    finally:
        await watch.close()


async def _show(watch: Watch, every_s: float) -> None:
    """Draws frames until q is pressed."""
    from falconq_cluster.client import ProblemError  # noqa: PLC0415 (as above)

    console = Console()
    seen: Overview | None = None
    with _keys() as is_left, Live(console=console, screen=True, auto_refresh=False) as live:
        while not is_left.is_set():
            trouble = None
            looking = asyncio.create_task(watch.look())
            leaving = asyncio.create_task(is_left.wait())
            await asyncio.wait((looking, leaving), return_when=asyncio.FIRST_COMPLETED)
            leaving.cancel()
            if not looking.done():
                looking.cancel()
                break
            try:
                seen = looking.result()
            except ProblemError as error:
                trouble = f"no node answers: {error}"
            rows = (console.height - FRAME_ROWS - (len(seen.nodes) if seen else 0)) // 2
            live.update(frame(seen, row_count=max(rows, 1), trouble=trouble), refresh=True)
            try:
                async with asyncio.timeout(every_s):
                    await is_left.wait()
            except TimeoutError:
                continue


@contextmanager
def _keys() -> Iterator[asyncio.Event]:
    """An event that is set when the user wants to leave. Keys are neither shown nor wait for a new line."""
    is_left = asyncio.Event()
    descriptor = sys.stdin.fileno()
    before = termios.tcgetattr(descriptor)
    loop = asyncio.get_running_loop()

    def read() -> None:
        keys = os.read(descriptor, 64)
        if not keys or keys[0] in LEAVE:
            is_left.set()

    tty.setcbreak(descriptor)
    loop.add_reader(descriptor, read)
    try:
        yield is_left
    finally:
        loop.remove_reader(descriptor)
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)


def frame(seen: Overview | None, *, row_count: int, trouble: str | None = None) -> Group:
    """What was seen last, and what is wrong now."""
    parts: list[Table | str] = [] if trouble is None else [f"[red]{escape(trouble)}[/]"]
    if seen is None:
        return Group(*parts)
    cluster = seen.cluster
    parts.append(
        f"cluster {cluster.cluster_id}, leader {cluster.leader or 'unknown'}, term {cluster.term}, "
        f"index {cluster.commit_index}"
    )
    nodes = _table("node", "state", "term", "lag ms", "disk free")
    for node in seen.nodes:
        disk = (
            "" if node.disk is None else f"{node.disk.free_bytes / GIB:,.1f} of {node.disk.size_bytes / GIB:,.1f} GiB"
        )
        style = "red" if node.state == "no answer" else "bold" if node.name == cluster.leader else ""
        nodes.add_row(node.name, node.state, _text(node.term), _text(node.lag_ms), disk, style=style)
    topics = _table("topic", "messages/s", "messages", "MiB", "dead letters")
    for row in seen.topics[:row_count]:
        topic = row.topic
        size = f"{topic.stored_bytes / (1 << 20):,.1f}"
        rate = "" if row.rate is None else f"{row.rate:,.0f}"
        topics.add_row(topic.name, rate, f"{topic.stored_count:,}", size, f"{topic.dead_letter_count:,}")
    consumers = _table("consumer", "lag", "in flight", "oldest")
    for each in seen.consumers[:row_count]:
        name = f"{each.topic}/{each.consumer}" + (" (paused)" if each.paused else "")
        consumers.add_row(escape(name), f"{each.lag_count:,}", f"{each.in_flight:,}", age(each.oldest_ms))
    return Group(*parts, nodes, "", topics, "", consumers)


def _table(first: str, *others: str) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column(first, no_wrap=True, min_width=24)
    for name in others:
        table.add_column(name, justify="right", no_wrap=True)
    return table


def _text(value: object) -> str:
    return "" if value is None else str(value)


def age(ms: int | None) -> str:
    """In the largest unit that fits."""
    if ms is None:
        return ""
    for unit, size in (("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1000)):
        if ms >= size:
            return f"{ms // size} {unit}"
    return f"{ms} ms"
