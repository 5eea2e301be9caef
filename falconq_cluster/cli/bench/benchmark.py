"""`falconq bench` measures a cluster under load.

It uses a topic of its own, and deletes it however the run ends. It asks for confirmation before loading a cluster that
is not on this machine. Progress goes to stderr, at most twice a second.
"""

import math
import random
import secrets
import signal
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from enum import StrEnum
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any
from urllib.parse import urlsplit

import msgspec
import typer

from falconq_cluster.cli.node.node_support import require_node
from falconq_cluster.cli.shell.connection import Connection, with_connection
from falconq_cluster.cli.shell.options import AsJson, Yes, duration_option, size_option
from falconq_cluster.cli.shell.output import EXIT_UNAVAILABLE, EXIT_USAGE, confirm, echo, print_json, stop, warn
from falconq_cluster.cli.shell.tables import table
from falconq_cluster.cli.shell.targets import Target, addresses, without_passwords
from falconq_cluster.cli.topics.apply import exiting_at_mistakes

if TYPE_CHECKING:
    from falconq_cluster.cli.bench.figures import Figures
    from falconq_cluster.cli.bench.load import Load, Running
    from falconq_cluster.cli.dev.cluster import LocalCluster
    from falconq_cluster.client import Client

TOPIC = "falconq-bench-"
BACKLOG = 20_000
"""For workloads that read, the topic is first filled with this many messages. Readers seek back at its end."""
DEV_NODES = 3
DEV_PORTS = range(20_000, 30_000)
KILL_SHARE = 1 / 3
"""`--dev` kills the leader after this fraction of the duration."""


class Workload(StrEnum):
    """What is measured."""

    PUBLISH = "publish"
    BATCH = "batch"
    CONSUME = "consume"
    PULL = "pull"
    MIXED = "mixed"
    FAILOVER = "failover"


@with_connection
def bench(
    workload: Annotated[
        Workload, typer.Argument(metavar="WORKLOAD", help=f"One of {', '.join(Workload)}.")
    ] = Workload.PUBLISH,
    *,
    connections: Annotated[
        int, typer.Option("--connections", "-c", min=1, max=10_000, help="Number of connections.")
    ] = 32,
    rate: Annotated[
        float | None, typer.Option(min=0.1, help="Total requests per second. Defaults to as many as possible.")
    ] = None,
    size: Annotated[int, size_option("--size", "Size of a message.", least=2, most=10_000_000)] = 256,
    batch: Annotated[int, typer.Option(min=1, max=400, help="Messages per batch, consume or pull.")] = 100,
    duration_s: Annotated[float, duration_option("--duration", "How long to measure.", least=0.1)] = 10,
    warm_up_s: Annotated[float, duration_option("--warm-up", "How long to run before measuring.")] = 2,
    partitions: Annotated[int, typer.Option(min=1, help="Number of partitions of the topic.")] = 1,
    picture: Annotated[
        Path | None, typer.Option(dir_okay=False, help="Draw latency and events over time into this SVG file.")
    ] = None,
    dev: Annotated[
        bool, typer.Option("--dev", help="Measure three temporary local nodes. 'failover' kills their leader.")
    ] = False,
    yes: Yes = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Measure throughput and latency, using a temporary topic.

    Examples:
        falconq bench publish --duration 30s --size 1KiB
        falconq bench failover --dev --picture latency.svg
    """
    if rate is not None and not math.isfinite(rate):
        raise stop("--rate must be a number; leave it out to send as many requests as possible", EXIT_USAGE)
    if dev:
        connection.warn_if_typed("--url", "--context", because="--dev measures temporary local nodes")
    if workload in (Workload.PUBLISH, Workload.FAILOVER):
        connection.warn_if_typed("--batch", because=f"each request of '{workload}' has one message")
    if not (dev or is_local(connection.located.url)):
        confirm(f"Put load on the cluster at {without_passwords(connection.located.url)}?", yes=yes)
    from falconq_cluster.cli.bench.load import Load, run
    from falconq_cluster.cli.bench.workloads import READING, Plan
    from falconq_cluster.client.calls.declarations import Declaration, Document
    from falconq_cluster.client.connections.credentials import Credentials
    from falconq_cluster.client.declarations.declaring import Applier

    plan = Plan(
        workload=workload.value, topic=f"{TOPIC}{secrets.token_hex(4)}", message_bytes=size, batch=batch
    )  # fmt: skip
    with _terminated_as_interrupted(), _nodes(connection, is_dev=dev) as (used, local), used.client() as client:
        load = Load(
            plan=plan,
            urls=addresses(used.located.url),
            credentials=Credentials(used.located.token, used.located.ca_file),
            connections=connections,
            rate=rate,
            warm_up_s=warm_up_s,
            seconds=duration_s,
        )
        client.cluster()  # If no node responds, fail before there is a topic to delete.
        with _removed(client, plan.topic):
            # A work queue would refuse the load once it is full, and would delete what the readers read again.
            log_topic = Document({"topics": {plan.topic: {"partitions": partitions}}})
            declaration = Declaration([log_topic], topic_defaults=Document(""))
            with exiting_at_mistakes():
                Applier(client.ask, declaration, warn, allow_drop=False).make([f"topic {plan.topic}"])
            if workload in READING:
                _fill(client, plan.topic, size)
            with _watching(load, local if workload == Workload.FAILOVER else None) as look:
                figures = run(load, look)
            _show(load, figures, picture, as_json=as_json)


def is_local(url: str) -> bool:
    """Returns whether all nodes are on this machine."""

    def is_loopback(address: str) -> bool:
        host = urlsplit(address if "://" in address else f"//{address}").hostname or ""
        try:
            return ip_address(host).is_loopback
        except ValueError:
            return host == "localhost"

    return all(is_loopback(word.strip()) for word in url.split(",") if word.strip())


@contextmanager
def _terminated_as_interrupted() -> Iterator[None]:
    """Makes SIGTERM end the command as Ctrl-C does, so that it cleans up."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


@contextmanager
def _removed(client: Client, topic: str) -> Iterator[None]:
    """Deletes the topic afterwards, or tells the user that it could not."""
    try:
        yield
    finally:
        try:
            client.delete_topic(topic)
        except BaseException:
            warn(f"topic {topic} may still exist; delete it with 'falconq topic delete {topic}'")
            raise


@contextmanager
def _nodes(connection: Connection, *, is_dev: bool) -> Iterator[tuple[Connection, LocalCluster | None]]:
    """Yields the user's cluster, or a temporary local one."""
    if not is_dev:
        yield connection, None
        return
    require_node()
    from falconq_cluster.cli.dev.cluster import LocalCluster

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
            urls = ",".join(f"http://127.0.0.1:{node.http_port}" for node in local.nodes)
            yield replace(connection, target=Target(urls, source="--dev")), local
        finally:
            local.stop()


def _fill(client: Client, topic: str, size: int) -> None:
    from falconq_cluster.cli.bench.workloads import message

    value = message(size)["message"]
    with client.producer(topic, linger_ms=1000, exactly_once=False) as producer:
        for _ in range(BACKLOG):
            producer.publish(value)


@contextmanager
def _watching(load: Load, local: LocalCluster | None) -> Iterator[Callable[[Running], None]]:
    """Shows the load on a terminal, and kills the leader of `local` when it is time."""
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn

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
        progress.update(shown, completed=now_s + load.warm_up_s, text=text if now_s > 0 else "warming up")
        progress.refresh()

    with Progress(*columns, console=console, auto_refresh=False, disable=not console.is_terminal) as progress:
        shown = progress.add_task(load.plan.workload, total=total_s, text="")
        if load.plan.workload == Workload.FAILOVER and local is None:
            echo("stop the leader now to measure how long the cluster does not respond", err=True)
        yield look


def changes(figures: Figures) -> list[dict[str, Any]]:
    """Returns each leader change that was observed, with the longest pause since the previous one."""
    from falconq_cluster.cli.bench.figures import pause_before

    found, after_s = [], 0.0
    for event in figures.events:
        if event.text.endswith(" leads"):
            pause = pause_before(figures.pauses, after_s=after_s, until_s=event.at_s)
            found.append({"atS": event.at_s, "leader": event.text.split()[0], "pauseMs": pause and round(pause.ms, 1)})
            after_s = event.at_s
    return found


def _show(load: Load, figures: Figures, picture: Path | None, *, as_json: bool) -> None:
    """Prints the results and draws their charts."""
    operations, seen = figures.operations(), changes(figures)
    how = f"{load.connections} connections" + (f", {load.rate:g} requests/s" if load.rate else "")
    title = f"{load.plan.workload}: {how}, messages of {load.plan.message_bytes} bytes, {figures.seconds:.3g} s"
    if picture is not None:
        from falconq_cluster.cli.bench.picture import picture as draw

        drawn = draw(title, seconds=figures.seconds, points=figures.points(), events=figures.events)
        try:
            picture.write_text(drawn, encoding="utf-8")
        except OSError as error:
            raise stop(f"{picture} can't be written: {error}", EXIT_USAGE) from error
    if as_json:
        print_json(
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
    echo(title)
    names = ("", "messages/s", "requests/s", "p50 ms", "p90 ms", "p99 ms", "max ms")
    rows = [msgspec.structs.astuple(each) for each in operations]
    table(names, [(name, f"{requests:,.0f}", *(f"{each:.1f}" for each in rest)) for name, _, requests, *rest in rows])
    if figures.errors:
        table(("error", "requests"), figures.errors.most_common())
    for change in seen:
        echo(f"{change['leader']} became the leader at {change['atS']:.2f} s; the pause was {change['pauseMs']} ms")
    if load.plan.workload == Workload.FAILOVER and not seen:
        echo("no new leader was seen")
