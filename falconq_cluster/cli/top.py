"""`falconq top` shows a live view of a cluster.

It keeps running while nodes fail: the error appears above the last sample. `--once` prints a single frame, with rates.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from falconq_cluster.cli.connection import Connection, with_connection
from falconq_cluster.cli.options import duration_option
from falconq_cluster.cli.output import EXIT_USAGE, echo, stop
from falconq_cluster.cli.tables import layout, terminal_width
from falconq_cluster.errors import FalconQError
from falconq_cluster.text import printable

if TYPE_CHECKING:
    from falconq_cluster.cli.overview import Overview, Watch

ONCE_ROWS = 20
FRAME_ROWS = 8
"""A frame has this many lines besides the rows of its tables."""
GIB = 1 << 30
QUIT_KEYS = (b"q", b"Q", b"\x1b", b"")
"""An empty read means that the terminal was closed."""


@with_connection
def top(
    *,
    every_s: Annotated[float, duration_option("--every", "Time between updates.", least=0.2)] = 2,
    once: Annotated[bool, typer.Option("--once", help="Print one frame and exit.")] = False,
    connection: Connection,
) -> None:
    """Watch nodes, topics and consumers live.

    Press q or Ctrl-C to quit.

    Examples:
        falconq top
        falconq top --once --every 500ms
    """
    if not once and not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise stop("top needs a terminal; pass --once to print a single frame", EXIT_USAGE)
    with connection.explained():
        asyncio.run(_top(connection, every_s, is_once=once))


async def _top(connection: Connection, every_s: float, *, is_once: bool) -> None:
    from falconq_cluster.cli.overview import Watch
    from falconq_cluster.client.connections.credentials import Credentials

    target = connection.located
    timeout_s = connection.timeout_s if is_once else every_s
    watch = Watch(target.url, Credentials(target.token, target.ca_file), timeout_s=timeout_s)
    try:
        if is_once:
            await watch.look()
            await asyncio.sleep(every_s)
            echo(*(line for line, _ in frame(await watch.look(), row_count=ONCE_ROWS, width=terminal_width())))
        else:
            await _show(connection, watch, every_s)
    finally:
        await watch.close()


async def _show(connection: Connection, watch: Watch, every_s: float) -> None:
    """Draws frames until the user quits."""
    from rich.console import Console, Group
    from rich.live import Live
    from rich.text import Text

    console = Console()
    seen: Overview | None = None
    with _quit_key() as has_quit, Live(console=console, screen=True, auto_refresh=False) as live:
        while not has_quit.is_set():
            lines = []
            looking = asyncio.create_task(watch.look())
            quitting = asyncio.create_task(has_quit.wait())
            await asyncio.wait((looking, quitting), return_when=asyncio.FIRST_COMPLETED)
            quitting.cancel()
            if not looking.done():
                looking.cancel()
                break
            try:
                seen = looking.result()
            except FalconQError as error:
                lines.append((await asyncio.to_thread(connection.explain, error), "red"))
            if seen is not None:
                rows = (console.height - FRAME_ROWS - len(seen.nodes)) // 2
                lines += frame(seen, row_count=max(rows, 1), width=console.width)
            live.update(Group(*(Text(printable(line), style) for line, style in lines)), refresh=True)
            try:
                async with asyncio.timeout(every_s):
                    await has_quit.wait()
            except TimeoutError:
                continue


@contextmanager
def _quit_key() -> Iterator[asyncio.Event]:
    """Yields an event that is set when a quit key is pressed. Keys are not echoed, and need no Enter."""
    has_quit = asyncio.Event()
    try:
        import termios
        import tty
    except ImportError:  # Windows has no terminal modes, so only Ctrl-C quits there.
        yield has_quit
        return
    descriptor = sys.stdin.fileno()
    before = termios.tcgetattr(descriptor)
    loop = asyncio.get_running_loop()

    def read() -> None:
        if os.read(descriptor, 64) in QUIT_KEYS:
            has_quit.set()

    tty.setcbreak(descriptor)
    loop.add_reader(descriptor, read)
    try:
        yield has_quit
    finally:
        loop.remove_reader(descriptor)
        termios.tcsetattr(descriptor, termios.TCSADRAIN, before)


def frame(seen: Overview, *, row_count: int, width: int | None) -> list[tuple[str, str]]:
    """Returns the lines of one frame, each with its style."""
    cluster = seen.cluster
    nodes = [
        (
            node.name,
            node.state,
            node.term,
            node.lag_ms,
            node.disk and f"{node.disk.free_bytes / GIB:,.1f} of {node.disk.size_bytes / GIB:,.1f} GiB",
        )
        for node in seen.nodes
    ]
    topics = [
        (
            row.topic.name,
            None if row.rate is None else f"{row.rate:,.0f}",
            f"{row.topic.stored_count:,}",
            f"{row.topic.stored_bytes / (1 << 20):,.1f}",
            f"{row.topic.dead_letter_count:,}",
        )
        for row in seen.topics[:row_count]
    ]
    consumers = [
        (
            f"{each.topic}/{each.consumer}",
            f"{each.lag_count:,}",
            f"{each.in_flight:,}",
            age(each.oldest_ms),
            "paused" if each.paused else None,
        )
        for each in seen.consumers[:row_count]
    ]
    leader = cluster.leader or "unknown"
    name = cluster.cluster_id or "not formed yet"
    lines = [(f"cluster {name}, leader {leader}, term {cluster.term}, index {cluster.commit_index}", "")]
    for columns, rows in (
        (("node", "state", "term", "lag ms", "disk free"), nodes),
        (("topic", "messages/s", "messages", "MiB", "dead letters"), topics),
        (("consumer", "lag", "in flight", "oldest", ""), consumers),
    ):
        header, *body = layout(columns, rows, width=width, shorten=columns[:1])
        lines += [("", ""), (header, "bold")]
        lines += [(line, "red" if row[1] == "unreachable" else "") for line, row in zip(body, rows, strict=True)]
    return lines


def age(ms: int | None) -> str:
    """Returns a duration in the largest unit that fits."""
    if ms is None:
        return ""
    for unit, size in (("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1000)):
        if ms >= size:
            return f"{ms // size} {unit}"
    return f"{ms} ms"
