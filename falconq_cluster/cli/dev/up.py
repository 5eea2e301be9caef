"""`falconq dev up` runs a local cluster in the foreground, with a demo and commands to try.

The nodes that it has started are always stopped before it returns. If a port is in use, nothing is started, so the demo
never publishes to somebody else's cluster.
"""

import os
import shlex
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from falconq_cluster.cli.dev.cluster import LocalCluster, client_of
from falconq_cluster.client import ProblemError
from falconq_cluster.common.environment import PREFIX
from falconq_cluster.common.local_node import POLL_SECONDS
from falconq_cluster.server.config.problems import doubts_of_size

FINAL_CODES = frozenset({70, 78})
"""After these exit codes (a bug, or an invalid configuration), a restart would fail again."""
RESTART_SECONDS = 1.0
"""The pause is long enough to see that the other nodes keep working."""
DEMO_TOPIC = "demo"
DEMO_MESSAGES = (("water the plants", "low"), ("order paper", "low"), ("the house is on fire", "high"))


class _Stopped(Exception):
    """The process received a signal to stop."""


def up(
    cluster: LocalCluster,
    console: Console,
    *,
    demo: bool,
    restart: bool = False,
    prepare: Callable[[], None] | None = None,
) -> int:
    """Runs the cluster until Ctrl-C or SIGTERM; returns the exit code. With `restart`, a killed node comes back.

    `prepare` is called once all nodes are ready. If it raises, they are stopped.
    """
    taken = cluster.taken_port()
    if taken is not None:
        console.print(f"[red]Nothing was started:[/] {escape(taken)}", highlight=False, soft_wrap=True)
        return 1
    for doubt in doubts_of_size(cluster.count) + _ignored_variables():
        console.print(f"[yellow]{escape(doubt)}[/]", highlight=False, soft_wrap=True)
    code = 0
    with _stop_signals():
        try:
            code = _run(cluster, console, demo=demo, restart=restart, prepare=prepare)
        except _Stopped:
            console.print("\nStopping …")
        finally:
            _ignore_signals()
            for node in cluster.stop():
                console.print(f"[yellow]{node.label} did not stop in time and was killed[/]")
                code = 1
    others = cluster.started_by_hand()
    for node in others:
        text = f"{node.label} still runs on port {node.http_port}, because it was started by hand; stop it there"
        console.print(f"[yellow]{text}[/]", highlight=False, soft_wrap=True)
    console.print(f"{'The other' if others else 'All'} nodes have stopped; their data is kept.")
    return code


def _ignored_variables() -> list[str]:
    if not any(name.startswith(PREFIX) for name in os.environ):
        return []
    from falconq_cluster.server.config.settings import Settings  # At the top, it would delay the nodes' start.

    names = (PREFIX + setting.upper() for setting in Settings.model_fields)
    return [f"These nodes ignore {name}; to try it, use 'falconq serve'." for name in names if name in os.environ]


def _run(
    cluster: LocalCluster, console: Console, *, demo: bool, restart: bool, prepare: Callable[[], None] | None
) -> int:
    with console.status(f"Starting {len(cluster.nodes)} nodes …"):
        cluster.start()
        failed = cluster.wait_ready()
    if failed is not None:
        what = "is not ready" if failed.exit_code is None else "did not start"
        why = failed.why_not_ready() if failed.exit_code is None else failed.why_ended()
        console.print(f"[red]{failed.label} {what}:[/] {escape(why)}", highlight=False, soft_wrap=True)
        console.print(f"Its log: {failed.log_file}", highlight=False, soft_wrap=True)
        return 1
    _show_nodes(cluster, console)
    if prepare is not None:
        prepare()
    if demo and not _show_demo(cluster, console):
        return 1
    _show_next(cluster, console)
    return _watch(cluster, console, restart=restart)


def _show_nodes(cluster: LocalCluster, console: Console) -> None:
    leaders = cluster.leaders()
    table = Table(title="FalconQ Cluster", title_justify="left")
    for column in ("node", "role", "HTTP", "Raft", "pid"):
        table.add_column(column, no_wrap=True)
    for node in cluster.nodes:
        role = "leader" if node in leaders else "follower"
        http, raft = f"http://127.0.0.1:{node.http_port}", f"127.0.0.1:{node.raft_port}"
        table.add_row(node.label, role, http, raft, str(node.pid))
    console.print(table)
    console.print(f"Data and logs: {cluster.nodes[0].directory.parent}", highlight=False, soft_wrap=True)


def _show_demo(cluster: LocalCluster, console: Console) -> bool:
    """Publishes through every node and consumes through the last one; returns whether all of it worked."""
    console.print(f"\n[bold]Demo[/]: publish to topic '{DEMO_TOPIC}', each message through a different node")
    node = cluster.nodes[0]
    try:
        for number, (text, priority) in enumerate(DEMO_MESSAGES):
            node = cluster.nodes[number % len(cluster.nodes)]
            with client_of(node.http_port) as client:
                published = client.publish(DEMO_TOPIC, text, priority=priority)
            console.print(f"  {node.label} → offset {published.offset}, {priority}: {text}")
        node = cluster.nodes[-1]
        console.print(f"Consume through {node.label}: the urgent message comes first")
        with client_of(node.http_port) as client:
            consumed = client.consume(DEMO_TOPIC, DEMO_TOPIC, count=len(DEMO_MESSAGES))
    except ProblemError as error:
        console.print(f"[red]{node.label} refused:[/] {escape(error.message)}")
        return False
    for each in consumed.messages:
        console.print(f"  {node.label} ← offset {each.offset}, {each.priority}: {escape(str(each.message))}")
    return True


def _show_next(cluster: LocalCluster, console: Console) -> None:
    first, last = cluster.nodes[0].http_port, cluster.nodes[-1].http_port
    header = "-H 'Content-Type: application/json'"
    body = """-d '{"message": "hello", "priority": "high"}'"""
    urls = ",".join(f"http://127.0.0.1:{node.http_port}" for node in cluster.nodes)
    lines = [
        *_activation(),
        f"export FALCONQ_URL={urls}",
        "falconq publish orders newsletter",
        f"curl http://127.0.0.1:{last}/v1/topics/orders/messages {header} {body}",
        "falconq consume orders billing --max 10",
        "falconq top",
    ]
    console.print("\n[bold]Try next[/], in another terminal:")
    for line in lines:
        console.print(f"  {line}", highlight=False, markup=False, soft_wrap=True)
    leader = next(iter(cluster.leaders()), None)
    if leader is not None and cluster.count > 2:  # noqa: PLR2004 (a majority must be left)
        console.print(f"  kill -9 {leader.pid}   # kill the leader; the other nodes keep working", highlight=False)
    _show_sqs(cluster, console)
    # The dashboard comes last, where it is seen first.
    console.print(f"\n[bold]Dashboard:[/] http://127.0.0.1:{first}/dashboard", highlight=False, soft_wrap=True)
    console.print("Ctrl-C stops all nodes.")


def _activation() -> list[str]:
    """Returns the line that puts `falconq` on the PATH of a new terminal, if it runs from a virtual environment."""
    script = Path(sys.prefix, "bin", "activate")
    return [f". {shlex.quote(str(script))}"] if script.exists() else []


def _show_sqs(cluster: LocalCluster, console: Console) -> None:
    first, last = cluster.nodes[0].sqs_port, cluster.nodes[-1].sqs_port
    if first is None:
        return
    console.print(f"\n[bold]Amazon SQS clients[/] use port {first}" + (f" to {last}:" if last != first else ":"))
    aws = f"aws --endpoint-url http://127.0.0.1:{first} sqs"
    for line in (
        "export AWS_DEFAULT_REGION=us-east-1 AWS_ACCESS_KEY_ID=any AWS_SECRET_ACCESS_KEY=any",
        f"{aws} create-queue --queue-name mail",
        f"{aws} send-message --queue-url mail --message-body hello",
        f"{aws} receive-message --queue-url mail",
    ):
        console.print(f"  {line}", highlight=False, markup=False, soft_wrap=True)


def _watch(cluster: LocalCluster, console: Console, *, restart: bool) -> int:
    """Reports each node that exits, and restarts it or prints how to. Returns when no node is left."""
    running = list(cluster.nodes)
    while running:
        for node in [node for node in running if node.exit_code is not None]:
            console.print(f"[yellow]{node.label} ended:[/] {escape(node.why_ended())}", highlight=False, soft_wrap=True)
            # A node that refuses its settings or its data would refuse them again.
            if restart and node.exit_code not in FINAL_CODES:
                time.sleep(RESTART_SECONDS)
                node.start()
                console.print(f"{node.label} was started again, with pid {node.pid}", highlight=False)
                continue
            running.remove(node)
            if node.exit_code in FINAL_CODES:
                console.print("After fixing that, restart it with:", highlight=False)
            else:
                console.print("Restart it with this command, or pass --restart next time:", highlight=False)
            console.print(f"  {node.shell_line}", highlight=False, markup=False, soft_wrap=True)
        time.sleep(POLL_SECONDS)
    return 1


@contextmanager
def _stop_signals() -> Iterator[None]:
    """Raises `_Stopped` on the signals that end a foreground program; restores their handlers afterwards."""

    def stop(_number: int, _frame: FrameType | None) -> None:
        raise _Stopped

    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    before = {number: signal.signal(number, stop) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _ignore_signals() -> None:
    """Ignores further signals: a second Ctrl-C must not leave nodes running, and stopping takes a bounded time."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
