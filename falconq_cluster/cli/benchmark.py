"""`falconq bench`: measures a cluster under load.

Rules:
- It has a topic of its own, and removes it however it ends.
- A cluster that is not on this machine is loaded only if the user agrees.
- Progress goes to stderr, twice a second at most.
"""

from __future__ import annotations

import random
import secrets
import signal
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import StrEnum
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any
from urllib.parse import urlsplit

import msgspec
import typer
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn

from falconq_cluster.cli.common import (
    EXIT_UNAVAILABLE,
    EXIT_USAGE,
    LOCAL,
    TIMEOUT_S,
    AsJson,
    Timeout,
    Url,
    asking,
    line,
    stop,
    sure,
    table,
)
from falconq_cluster.cli.targets import Target

if TYPE_CHECKING:
    from falconq_cluster.bench.figures import Figures
    from falconq_cluster.bench.load import Load, Running
    from falconq_cluster.client import Client
    from falconq_cluster.dev.cluster import LocalCluster

TOPIC = "falconq-bench-"
BACKLOG = 20_000
"""Messages that readers find; at its end they begin again."""
DEV_NODES = 3
DEV_PORTS = range(20_000, 30_000)
KILL_SHARE = 1 / 3
"""Part of the time after which `--dev` ends the leader."""


class Workload(StrEnum):
    """What is measured."""

    PUBLISH = "publish"
    BATCH = "batch"
    CONSUME = "consume"
    PULL = "pull"
    MIXED = "mixed"
    FAILOVER = "failover"


def bench(
    workload: Annotated[Workload, typer.Argument(help="What the connections do.")] = Workload.PUBLISH,
    *,
    connections: Annotated[int, typer.Option("--connections", "-c", min=1, max=10_000, help="Open connections.")] = 32,
    rate: Annotated[
        float | None, typer.Option(min=0.1, help="Requests a second of all connections; default: as fast as they can.")
    ] = None,
    size: Annotated[int, typer.Option(min=2, max=10_000_000, help="Bytes of a message.")] = 256,
    batch: Annotated[int, typer.Option(min=1, max=400, help="Messages in a batch, consume or pull.")] = 100,
    duration_s: Annotated[float, typer.Option("--duration", min=0.1, help="Seconds that are measured.")] = 10,
    warm_up_s: Annotated[float, typer.Option("--warm-up", min=0, help="Seconds before them that are not.")] = 2,
    partitions: Annotated[int, typer.Option(min=1, help="Partitions of the topic.")] = 1,
    picture: Annotated[
        Path | None, typer.Option(dir_okay=False, help="Write latency over time and events to this SVG file.")
    ] = None,
    dev: Annotated[
        bool, typer.Option("--dev", help="Measure three new nodes of this machine; failover ends their leader.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")] = False,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Measure rates and latencies of a cluster under load, with a topic that is removed afterwards."""
    if not (dev or is_local(url.url)):
        sure(f"Put load on the cluster at {url}?", yes=yes)
    from falconq_cluster.bench.load import Load, run  # noqa: PLC0415 (the other commands start faster without it)
    from falconq_cluster.bench.workloads import READING, Plan  # noqa: PLC0415 (as above)
    from falconq_cluster.client.connections.credentials import Credentials  # noqa: PLC0415 (as above)
    from falconq_cluster.client.connections.nodes import Nodes  # noqa: PLC0415 (as above)

    plan = Plan(
        workload=workload.value, topic=f"{TOPIC}{secrets.token_hex(4)}", message_bytes=size, batch=batch
    )  # fmt: skip
    with _terminated_as_interrupted(), _nodes(url, is_dev=dev) as (asked, local), asking(asked, timeout) as client:
        load = Load(
            plan=plan,
            urls=[node.url for node in Nodes(asked.url, now=float, chance=float).all],
            credentials=Credentials(asked.token, asked.ca_file),
            connections=connections,
            rate=rate,
            warm_up_s=warm_up_s,
            seconds=duration_s,
        )
        client.cluster()  # Where nobody answers, nothing has to be removed.
        with _removed(client, plan.topic):
            client.put_topic(plan.topic, {"partitions": partitions})
            if workload in READING:
                _fill(client, plan.topic, size)
            with _watching(load, local if workload == Workload.FAILOVER else None) as look:
                figures = run(load, look)
            _show(load, figures, picture, as_json=as_json)


def is_local(url: str) -> bool:
    """Whether all nodes are on this machine."""

    def is_loopback(address: str) -> bool:
        host = urlsplit(address if "://" in address else f"//{address}").hostname or ""
        try:
            return ip_address(host).is_loopback
        except ValueError:
            return host == "localhost"

    return all(is_loopback(word.strip()) for word in url.split(",") if word.strip())


@contextmanager
def _terminated_as_interrupted() -> Iterator[None]:
    """SIGTERM ends the command as Ctrl-C does, so that it cleans up."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


@contextmanager
def _removed(client: Client, topic: str) -> Iterator[None]:
    """The topic is deleted afterwards, or the user is told that it is not."""
    try:
        yield
    finally:
        try:
            client.delete_topic(topic)
        except BaseException:
            typer.echo(f"topic {topic} may be left; `falconq topic delete {topic}` removes it", err=True)
            raise


@contextmanager
def _nodes(url: Target, *, is_dev: bool) -> Iterator[tuple[Target, LocalCluster | None]]:
    """The nodes to load: the user's, or new ones that are gone afterwards."""
    if not is_dev:
        yield url, None
        return
    from falconq_cluster.dev.cluster import LocalCluster  # noqa: PLC0415 (as above)

    with tempfile.TemporaryDirectory(prefix="falconq-bench-") as directory:
        while True:
            http_port = random.choice(DEV_PORTS)  # noqa: S311 (no secret)  # nosec B311
            raft_port = http_port + DEV_NODES
            local = LocalCluster(count=DEV_NODES, data_dir=Path(directory), http_port=http_port, raft_port=raft_port)
            if local.taken_port() is None:
                break
        try:
            local.start()
            failed = local.wait_ready()
            if failed is not None:
                raise stop(f"{failed.name} did not start: {failed.why_ended()}", EXIT_UNAVAILABLE)
            yield Target(",".join(f"http://127.0.0.1:{node.http_port}" for node in local.nodes)), local
        finally:
            local.stop()


def _fill(client: Client, topic: str, size: int) -> None:
    from falconq_cluster.bench.workloads import message  # noqa: PLC0415 (as above)

    value = message(size)["message"]
    with client.producer(topic, linger_ms=1000, exactly_once=False) as producer:
        for _ in range(BACKLOG):
            producer.publish(value)


@contextmanager
def _watching(load: Load, local: LocalCluster | None) -> Iterator[Callable[[Running], None]]:
    """Shows the load on a terminal, and ends the leader of `local` when it is time."""
    console = Console(stderr=True)
    columns = (TextColumn("{task.description}"), BarColumn(), TextColumn("{task.fields[text]}"))
    total_s = load.warm_up_s + load.seconds
    is_killed = False

    def look(running: Running) -> None:
        nonlocal is_killed
        now_s = running.now_s
        if local is not None and not is_killed and now_s >= load.seconds * KILL_SHARE:
            leader = next((node for node in local.nodes if node.name == running.leader), None)
            if leader is not None:
                leader.kill()
                running.happened(f"{leader.name} is killed")
                is_killed = True
        figures = running.figures
        rate = figures.message_count / now_s if now_s > 0 else 0
        text = f"{rate:,.0f} messages/s, p99 {figures.recent(now_s).percentile_ms(99):.1f} ms, leader {running.leader}"
        if figures.errors:
            text += f", {figures.errors.total()} errors"
        progress.update(shown, completed=now_s + load.warm_up_s, text=text if now_s > 0 else "warms up")
        progress.refresh()

    with Progress(*columns, console=console, auto_refresh=False, disable=not console.is_terminal) as progress:
        shown = progress.add_task(load.plan.workload, total=total_s, text="")
        if load.plan.workload == Workload.FAILOVER and local is None:
            typer.echo("end the leader now, and see how long nobody gets an answer", err=True)
        yield look


def changes(figures: Figures) -> list[dict[str, Any]]:
    """Each new leader that was seen, and the longest pause since the one before."""
    from falconq_cluster.bench.figures import pause_before  # noqa: PLC0415 (as above)

    found, after_s = [], 0.0
    for event in figures.events:
        if event.text.endswith(" leads"):
            pause = pause_before(figures.pauses, after_s=after_s, until_s=event.at_s)
            found.append({"atS": event.at_s, "leader": event.text.split()[0], "pauseMs": pause and round(pause.ms, 1)})
            after_s = event.at_s
    return found


def _show(load: Load, figures: Figures, picture: Path | None, *, as_json: bool) -> None:
    """Prints the figures, and draws them."""
    operations, seen = figures.operations(), changes(figures)
    how = f"{load.connections} connections" + (f", {load.rate:g} requests/s" if load.rate else "")
    title = f"{load.plan.workload}: {how}, messages of {load.plan.message_bytes} bytes, {figures.seconds:.3g} s"
    if picture is not None:
        from falconq_cluster.bench.picture import picture as draw  # noqa: PLC0415 (as above)

        drawn = draw(title, seconds=figures.seconds, points=figures.points(), events=figures.events)
        try:
            picture.write_text(drawn)
        except OSError as error:
            raise stop(f"{picture} can't be written: {error}", EXIT_USAGE) from error
    if as_json:
        line(
            {
                "workload": load.plan.workload,
                "connections": load.connections,
                "rate": load.rate,
                "messageBytes": load.plan.message_bytes,
                "batch": load.plan.batch,
                "seconds": figures.seconds,
                "operations": operations,
                "errors": figures.errors,
                "leaderChanges": seen,
                "events": figures.events,
                "points": figures.points(),
            }
        )
        return
    typer.echo(title)
    names = ("", "messages/s", "requests/s", "p50 ms", "p90 ms", "p99 ms", "max ms")
    rows = [msgspec.structs.astuple(each) for each in operations]
    table(names, [(name, f"{requests:,.0f}", *(f"{each:.1f}" for each in rest)) for name, _, requests, *rest in rows])
    if figures.errors:
        table(("error", "requests"), figures.errors.most_common())
    for change in seen:
        typer.echo(f"{change['leader']} leads since {change['atS']:.2f} s; no answer came for {change['pauseMs']} ms")
    if load.plan.workload == Workload.FAILOVER and not seen:
        typer.echo("no new leader was seen")
