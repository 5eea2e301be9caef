"""`falconq dev` runs a cluster on this machine."""

from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import typer

from falconq_cluster.cli.node.node_support import require_node
from falconq_cluster.cli.shell.help import App
from falconq_cluster.cli.shell.output import echo, stop, warn
from falconq_cluster.common.errors import EXIT_CONFIGURATION

HTTP_PORT, SQS_PORT = 8081, 9324

app = App(help="Run a local cluster for development.")


@app.command()
def up(
    *,
    nodes: Annotated[int, typer.Option(min=1, max=7, help="Number of nodes.")] = 3,
    shards: Annotated[int, typer.Option(min=1, max=16, help="Number of shards, each with --nodes nodes.")] = 1,
    data_dir: Annotated[Path, typer.Option(metavar="DIR", help="Directory for data and logs.")] = Path(
        "falconq-data/dev"
    ),
    http_port: Annotated[int, typer.Option(min=1024, max=65000, help="HTTP port of the first node.")] = HTTP_PORT,
    raft_port: Annotated[int, typer.Option(min=1024, max=65000, help="Raft port of the first node.")] = 7001,
    sqs_port: Annotated[
        int | None,
        typer.Option(min=1024, max=65000, help=f"SQS port of the first node; {SQS_PORT} with the default HTTP port."),
    ] = None,
    demo: Annotated[bool, typer.Option("--demo", help="Publish and consume a few messages first.")] = False,
    files: Annotated[
        list[Path] | None,
        typer.Option(
            "--apply", exists=True, dir_okay=False, help="Apply this file of topics at the start. Can be repeated."
        ),
    ] = None,
    restart: Annotated[bool, typer.Option("--restart", help="Restart a node that was killed.")] = False,
    allow_anonymous: Annotated[
        bool, typer.Option("--allow-anonymous", help="Let everybody in, although the data has required tokens.")
    ] = False,
) -> None:
    """Run a local cluster in the foreground until Ctrl-C.

    Examples:
        falconq dev up --demo
        falconq dev up --apply topics.yaml
    """
    require_node()
    from rich.console import Console

    from falconq_cluster.cli.dev import cluster, up

    prepare = _applier(files, f"http://127.0.0.1:{http_port}") if files else None
    local = cluster.LocalCluster(
        count=nodes, data_dir=data_dir, http_port=http_port, raft_port=raft_port, shard_count=shards
    )
    if allow_anonymous:
        for node in local.nodes:
            node.command.append("--allow-anonymous")
    if sqs_port is not None and not local.serve_sqs(sqs_port):
        raise stop(f"a port from {sqs_port} on is taken; choose others with --sqs-port", 1)
    if sqs_port is None and http_port == HTTP_PORT and not local.serve_sqs(SQS_PORT):
        warn(f"there is no SQS endpoint, because a port from {SQS_PORT} on is taken; choose others with --sqs-port")
    try:
        raise typer.Exit(up.up(local, Console(), demo=demo, restart=restart, prepare=prepare))
    except (FileExistsError, NotADirectoryError, PermissionError) as error:
        raise stop(f"--data-dir {data_dir} can't be used: {error.strerror}", EXIT_CONFIGURATION) from error


def _applier(files: list[Path], url: str) -> Callable[[], None]:
    """Validates the files before any node starts, and returns the function that applies them."""
    from falconq_cluster.cli.dev.offline_validation import validate
    from falconq_cluster.cli.shell import targets
    from falconq_cluster.cli.shell.connection import TIMEOUT_S, Connection
    from falconq_cluster.cli.topics.apply import apply_wanted, exiting_at_mistakes, read_wanted

    wanted = read_wanted(files)
    with exiting_at_mistakes():
        validate(wanted.documents, lambda _: None)  # The node repeats the warnings.

    def apply() -> None:
        echo("", f"Applying {', '.join(map(str, files))}:")
        apply_wanted(Connection(targets.choose(url=url, context=None), TIMEOUT_S, {}, frozenset()), wanted, yes=True)

    return apply
