"""`falconq top` shows a live view of a cluster.

It keeps running while nodes fail: the error appears above the last sample. `--once` prints a single frame.
"""

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from falconq_cluster.cli.cluster.overview import NOT_READY
from falconq_cluster.cli.jobs.job_texts import age_text
from falconq_cluster.cli.shell.connection import Connection, with_connection
from falconq_cluster.cli.shell.options import duration_option
from falconq_cluster.cli.shell.output import EXIT_USAGE, echo, stop
from falconq_cluster.cli.shell.tables import fill_text, layout, terminal_width
from falconq_cluster.common.errors import FalconQError
from falconq_cluster.common.text import printable

if TYPE_CHECKING:
    from falconq_cluster.cli.cluster.overview import ClusterSampler, Overview

ONCE_ROWS = 20
FRAME_ROWS = 8
"""A frame has this many lines besides the rows of its tables."""
FRAME_S_MIN = 3.0
"""A frame waits at least this long for the cluster, which needs a second to detect an unresponsive shard."""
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

    Topics and consumers that need attention come first. Rates are means over 30 seconds. Press q or Ctrl-C to quit.

    Examples:
        falconq top
        falconq top --once
    """
    if once:
        connection.warn_if_typed("--every", because="--once prints a single frame")
    if not once and not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise stop("top needs a terminal; pass --once to print a single frame", EXIT_USAGE)
    with connection.explained():
        asyncio.run(_top(connection, every_s, is_once=once))


async def _top(connection: Connection, every_s: float, *, is_once: bool) -> None:
    from falconq_cluster.cli.cluster.overview import ClusterSampler
    from falconq_cluster.client.connections.credentials import Credentials

    target = connection.located
    timeout_s = connection.timeout_s if is_once else max(every_s, FRAME_S_MIN)
    sampler = ClusterSampler(target.url, Credentials(target.token, target.ca_file), timeout_s=timeout_s)
    try:
        if is_once:
            echo(*(line for line, _ in frame(await sampler.look(), row_count=ONCE_ROWS, width=terminal_width())))
        else:
            await _show(connection, sampler, every_s)
    finally:
        await sampler.close()


async def _show(connection: Connection, sampler: ClusterSampler, every_s: float) -> None:
    """Draws frames until the user quits."""
    from rich.console import Console, Group
    from rich.live import Live
    from rich.text import Text

    console = Console()
    seen: Overview | None = None
    with _quit_key() as has_quit, Live(console=console, screen=True, auto_refresh=False) as live:
        while not has_quit.is_set():
            lines: list[Text] = []
            looking = asyncio.create_task(sampler.look())
            quitting = asyncio.create_task(has_quit.wait())
            await asyncio.wait((looking, quitting), return_when=asyncio.FIRST_COMPLETED)
            quitting.cancel()
            if not looking.done():
                looking.cancel()
                break
            try:
                seen = looking.result()
            except FalconQError as error:
                lines.append(Text(printable(await asyncio.to_thread(connection.explain, error)), "red"))
            if seen is not None:
                rows = (console.height - FRAME_ROWS - len(seen.nodes) - len(seen.silent_shards)) // 2
                for line, style in frame(seen, row_count=max(rows, 1), width=console.width):
                    lines.append(Text(printable(line), style, no_wrap=True, overflow="ellipsis"))
            live.update(Group(*lines), refresh=True)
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
    from falconq_cluster.cli.cluster.activity import rate_text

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
            row.topic,
            rate_text(row.totals.publish_rate),
            f"{row.totals.stored:,}",
            f"{row.totals.stored_bytes / (1 << 20):,.1f}",
            f"{row.totals.dead_letters:,}",
            fill_text(row.fill),
            ", ".join(row.attention).replace("_", " "),
        )
        for row in seen.topics[:row_count]
    ]
    consumers = [
        (
            f"{row.topic}/{row.consumer}",
            row.status_text,
            f"{row.backlog:,}",
            f"{row.in_flight:,}",
            age_text(row.oldest_age_ms) or "",
            rate_text(row.failure_rate),
            seen.errors.get((row.topic, row.consumer)),
        )
        for row in seen.consumers[:row_count]
    ]
    consumer_columns = ("consumer", "status", "backlog", "in flight", "oldest", "failed/s", "last error")
    topic_columns = ("topic", "messages/s", "messages", "MiB", "dead letters", "fill", "attention")
    leader = cluster.leader or "unknown"
    name = cluster.cluster_id or "not formed yet"
    lines = [(f"cluster {name}, leader {leader}, term {cluster.term}, index {cluster.commit_index}", "")]
    lines += [(f"{shard} does not respond, so its topics are missing", "red") for shard in seen.silent_shards]
    for columns, rows, alarms in (
        (
            ("node", "state", "term", "lag ms", "disk free"),
            nodes,
            [row.state in ("unreachable", NOT_READY) for row in seen.nodes],
        ),
        (topic_columns, topics, [bool(row.attention) for row in seen.topics]),
        (consumer_columns, consumers, [row.needs_attention for row in seen.consumers]),
    ):
        header, *body = layout(columns, rows, width=width, shorten=(columns[0], "last error"))
        lines += [("", ""), (header, "bold")]
        lines += [(line, "red" if is_alarm else "") for line, is_alarm in zip(body, alarms, strict=False)]
    return lines
