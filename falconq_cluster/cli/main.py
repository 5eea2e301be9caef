"""The `falconq` command: subcommands, flags and prompts.

Rules:
- A change of the cluster's members or identity needs a typed confirmation.
- An error is one sentence on stderr and exit code 78.
"""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console

from falconq_cluster import __version__
from falconq_cluster.cli import (
    apply,
    benchmark,
    certs,
    cluster,
    consume,
    consumers,
    contexts,
    dead_letters,
    publish,
    tokens,
    top,
    topics,
    verify,
)
from falconq_cluster.cli.common import AsJson, show
from falconq_cluster.cli.serve import refuse, serve
from falconq_cluster.config.probe import ProbeSettings, load_probe_settings
from falconq_cluster.errors import ConfigurationError, CorruptionError

app = typer.Typer(name="falconq", help="A replicated message broker behind plain HTTP.", no_args_is_help=True)
dev_app = typer.Typer(help="A cluster on this machine, to try and to develop.", no_args_is_help=True)
node_app = typer.Typer(help="Work on the data of a stopped node.", no_args_is_help=True)
backup_app = typer.Typer(help="Look at backups.", no_args_is_help=True)
app.add_typer(dev_app, name="dev")
app.add_typer(backup_app, name="backup")
app.add_typer(node_app, name="node")
app.add_typer(topics.app, name="topic")
app.add_typer(consumers.app, name="consumer")
app.add_typer(dead_letters.app, name="dlq")
app.add_typer(cluster.app, name="cluster")
app.add_typer(tokens.app, name="token")
app.add_typer(certs.app, name="certs")
app.add_typer(contexts.app, name="context")
for command in (
    serve,
    publish.publish,
    consume.consume,
    consume.pull,
    consume.ack,
    consume.peek,
    consume.replay,
    apply.apply,
    benchmark.bench,
    top.top,
):
    app.command()(command)
node_app.command()(verify.verify)


def _show_version(is_wanted: bool) -> None:  # noqa: FBT001 (typer's shape)
    if is_wanted:
        typer.echo(f"falconq {__version__}")
        raise typer.Exit


@app.callback()
def _main(
    *,
    version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version.")
    ] = False,
    context: Annotated[
        str | None,
        typer.Option(
            envvar="FALCONQ_CONTEXT",
            autocompletion=contexts.names,
            help="Ask the cluster of this name; see `falconq context`.",
        ),
    ] = None,
) -> None:
    """A replicated message broker behind plain HTTP."""


HttpAddress = Annotated[str | None, typer.Option(help="Where the node serves clients; the same as for serve.")]


@app.command()
def ready(http_address: HttpAddress = None) -> None:
    """Say whether the node of this machine or container takes requests, and if not, why: exit code 0 or 1."""
    from falconq_cluster.node import probe  # noqa: PLC0415 (as above)

    where = _whereabouts(http_address)
    word = probe.is_ready(where.http_address, has_tls=where.http_cert_file is not None)
    typer.echo("ready" if word.holds else "\n".join(word.reasons))
    raise typer.Exit(0 if word.holds else 1)


@app.command()
def may_stop(
    http_address: HttpAddress = None,
    wait_s: Annotated[float, typer.Option(min=0, help="Longest wait until the other nodes suffice.")] = 0,
    serve_on_s: Annotated[float, typer.Option(min=0, help="Shortest wait, while clients are redirected.")] = 0,
) -> None:
    """Wait until the cluster can do without the node of this machine or container: exit code 0, or 1 if it can't."""
    from falconq_cluster.node import probe  # noqa: PLC0415 (as above)

    where = _whereabouts(http_address)
    word = probe.may_stop(
        where.http_address,
        has_tls=where.http_cert_file is not None,
        serve_on_s=serve_on_s,
        wait_s=wait_s,
    )
    typer.echo("it may be stopped" if word.holds else "\n".join(word.reasons))
    raise typer.Exit(0 if word.holds else 1)


def _whereabouts(http_address: str | None) -> ProbeSettings:
    try:
        return load_probe_settings({"http_address": http_address})
    except ConfigurationError as error:
        raise refuse(error) from error


@dev_app.command()
def up(
    *,
    nodes: Annotated[int, typer.Option(min=1, max=7, help="How many nodes.")] = 3,
    data_dir: Annotated[Path, typer.Option(help="Where the nodes keep their data.")] = Path("falconq-data/dev"),
    http_port: Annotated[int, typer.Option(min=1024, max=65000, help="HTTP port of the first node.")] = 8081,
    raft_port: Annotated[int, typer.Option(min=1024, max=65000, help="Raft port of the first node.")] = 7001,
    demo: Annotated[bool, typer.Option("--demo", help="Publish and consume a few messages first.")] = False,
    restart: Annotated[bool, typer.Option("--restart", help="Bring back a node that was killed.")] = False,
) -> None:
    """Run a local cluster in the foreground; Ctrl-C stops it."""
    from falconq_cluster.dev import cluster, up  # noqa: PLC0415 (as above)

    local = cluster.LocalCluster(count=nodes, data_dir=data_dir, http_port=http_port, raft_port=raft_port)
    raise typer.Exit(up.up(local, Console(), demo=demo, restart=restart))


DataDir = Annotated[Path, typer.Option("--data-dir", help="Data directory of the stopped node.")]


@node_app.command()
def reconfigure(
    members: Annotated[str, typer.Option(help="All members from now on: n1,n2,n3,n4,n5 (addresses are ignored).")],
    data_dir: DataDir = Path("falconq-data"),
) -> None:
    """Add members: stop all nodes, run this on each old one, then start all with the new --peers."""
    from falconq_cluster.node import offline as maintenance  # noqa: PLC0415 (as above)

    names = tuple(part.partition("=")[0].strip() for part in members.split(",") if part.strip())
    try:
        with maintenance.stopped_node(data_dir) as node:
            typer.echo(f"{data_dir} holds node {node.node_id}. Its cluster gets the members {', '.join(names)}.")
            typer.echo("All nodes must be stopped, and this must be done on every node that holds data.")
            _confirm(node.node_id)
            report = node.reconfigure(names)
    except (ConfigurationError, CorruptionError, OSError) as error:
        raise refuse(error) from error
    typer.echo(f"Done: node {report.node_id} of cluster {report.cluster_id} now has {', '.join(report.members)}.")


@node_app.command()
def recover(
    *,
    sole_survivor: Annotated[
        bool, typer.Option("--sole-survivor", help="This node is the only one whose data is left.")
    ] = False,
    data_dir: DataDir = Path("falconq-data"),
) -> None:
    """Make this node's data the start of a new cluster, after a majority has lost its disks."""
    from falconq_cluster.node import offline as maintenance  # noqa: PLC0415 (as above)

    if not sole_survivor:
        raise refuse(ConfigurationError("say --sole-survivor when no other node's data is left; else start that node"))
    try:
        with maintenance.stopped_node(data_dir) as node:
            typer.echo(f"{data_dir} holds node {node.node_id}. It becomes the start of a new cluster.")
            typer.echo("Messages that the others acknowledged and that had not reached this node are lost.")
            typer.echo("Never start another node of the old cluster with its old data again: wipe it first.")
            _confirm(node.node_id)
            report = node.recover(secrets.token_hex(16))
    except (ConfigurationError, CorruptionError, OSError) as error:
        raise refuse(error) from error
    typer.echo(
        f"Done: kept everything up to index {report.applied_index}, of which {report.replayed_count} entries may not "
        f"have been acknowledged. Start all members, the others empty: they form a new cluster."
    )


BackupFile = Annotated[
    Path, typer.Argument(help="A file of GET /v1/cluster/backup.", exists=True, dir_okay=False, readable=True)
]


@node_app.command()
def restore(
    file: BackupFile, data_dir: Annotated[Path, typer.Option(help="An empty data directory.")] = Path("falconq-data")
) -> None:
    """Make a backup the data of a node that never ran: the start of a new cluster, or of each of its members."""
    from falconq_cluster.node import offline as maintenance  # noqa: PLC0415 (as above)

    try:
        checked = maintenance.restore_backup(file, data_dir)
    except (ConfigurationError, CorruptionError, OSError) as error:
        raise refuse(error) from error
    typer.echo(
        f"Done: {data_dir} holds everything up to index {checked.head.index} of cluster {checked.head.cluster_id}. "
        f"Start all members, the others empty or restored from the same file: they form a new cluster. "
        f"Tokens that were revoked after the backup are valid again."
    )


@backup_app.command()
def check(file: BackupFile, *, as_json: AsJson = False) -> None:
    """Read a backup to its end and say what it contains, or where it is damaged."""
    from falconq_cluster.node import offline as maintenance  # noqa: PLC0415 (as above)

    try:
        checked = maintenance.check_backup(file)
    except CorruptionError as error:
        raise refuse(error) from error
    head = checked.head
    found = {"clusterID": head.cluster_id, "index": head.index, "node": head.node, "keys": checked.pairs_count}
    show(
        found | {"version": checked.version, "digest": checked.digest.hex()},
        as_json=as_json,
        text=f"{file} is whole: cluster {head.cluster_id} up to index {head.index}, written by {head.node}, "
        f"{checked.pairs_count} keys, cluster version {checked.version}, digest {checked.digest.hex()}.",
    )


def _confirm(node_id: str) -> None:
    """Continues only if the node's name is typed."""
    if typer.prompt(f"Type {node_id} to go on", default="", show_default=False).strip() != node_id:
        typer.echo("Nothing was changed.")
        raise typer.Exit(1)
