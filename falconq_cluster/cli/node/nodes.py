"""`falconq node` works on the data of a stopped node.

A change to the cluster's members or identity must be confirmed by typing the node's name.
"""

import secrets
from pathlib import Path
from typing import Annotated

import typer

from falconq_cluster.cli.node import verify
from falconq_cluster.cli.node.node_support import on_stored_data
from falconq_cluster.cli.shell.help import App
from falconq_cluster.cli.shell.input_files import backup_source
from falconq_cluster.cli.shell.output import EXIT_NOTHING, echo, stop, warn
from falconq_cluster.common.errors import EXIT_CONFIGURATION
from falconq_cluster.server.config.shards import FIRST_SHARD

app = App(help="Verify, restore or repair the data of a stopped node.")
app.command()(verify.verify)

DATA_DIR = Path("falconq-data")
DataDir = Annotated[Path, typer.Option("--data-dir", metavar="DIR", help="Data directory of the stopped node.")]


@app.command()
def restore(
    name: Annotated[str, typer.Argument(metavar="FILE", help="A file or s3:// address from 'falconq cluster backup'.")],
    *,
    data_dir: Annotated[Path, typer.Option(metavar="DIR", help="An empty data directory.")] = DATA_DIR,
    standalone: Annotated[
        bool,
        typer.Option(
            "--standalone",
            help="For a temporary node: forget all other shards, and stop time until the first write or pull.",
        ),
    ] = False,
) -> None:
    """Restore a backup into an empty data directory, to start a new cluster.

    Examples:
        falconq node restore cluster.backup --data-dir /var/lib/falconq/data
    """
    file = backup_source(name)
    with on_stored_data():
        from falconq_cluster.server.node.disk import nested_directories, offline

        doubt = nested_directories.check_restore(data_dir)
        checked = offline.restore_backup(file, data_dir, is_standalone=standalone)
    if doubt is not None:
        warn(doubt)
    head, shard = checked.head, f" ({checked.shard})" if checked.shard else ""
    echo(
        f"Restored cluster {head.cluster_id}{shard} up to index {head.index} into {data_dir}.",
        "Start one node on it, without --peers and --shard. It can't take the place of a shard."
        if standalone
        else "Start all members, the others empty or restored from the same file. They will form a new cluster.",
    )
    if standalone or not checked.shard:
        echo("Tokens that were revoked after the backup are valid again.")
        return
    echo(_last_step(checked.shard))
    if checked.shard == FIRST_SHARD:
        echo("Tokens that were revoked after the backup may be valid again. Check 'falconq token list' afterwards.")


@app.command()
def reconfigure(
    *,
    members: Annotated[str, typer.Option(metavar="NAMES", help="Comma-separated names of all old and new members.")],
    data_dir: DataDir = DATA_DIR,
) -> None:
    """Add members to a stopped cluster.

    Stop all nodes, run this on each existing one, and then start all members with the new --peers.

    Examples:
        falconq node reconfigure --members n1,n2,n3,n4,n5 --data-dir /var/lib/falconq/data
    """
    names = tuple(part.partition("=")[0].strip() for part in members.split(",") if part.strip())
    with on_stored_data():
        from falconq_cluster.server.node.disk import offline

        with offline.stopped_node(data_dir) as node:
            echo(
                f"{data_dir} holds node {node.node_id}. The members of its cluster will be {', '.join(names)}.",
                "All nodes must be stopped, and this command must be run on every node that holds data.",
            )
            _confirm(node.node_id)
            report = node.reconfigure(names)
    echo(f"Node {report.node_id} of cluster {report.cluster_id} now has the members {', '.join(report.members)}.")


@app.command()
def recover(
    *,
    sole_survivor: Annotated[
        bool, typer.Option("--sole-survivor", help="Confirm that no other node's data is left.")
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Go on although the store is damaged.")] = False,
    data_dir: DataDir = DATA_DIR,
) -> None:
    """Start a new cluster from this node's data, after a majority lost its disks.

    Examples:
        falconq node recover --sole-survivor --data-dir /var/lib/falconq/data
    """
    if not sole_survivor:
        text = "pass --sole-survivor if no other node's data is left; otherwise start that node instead"
        raise stop(text, EXIT_CONFIGURATION)
    with on_stored_data():
        from falconq_cluster.server.node.disk import offline

        with offline.stopped_node(data_dir) as node:
            if (damage := node.find_damage()) and force:
                warn(f"{damage}; this node may stop when it reads that, so keep all disks until the cluster serves")
            elif damage:
                text = f"{damage}; no other member could copy this data, so keep all disks"
                raise stop(f"{text}, and recover from another member or restore a backup", EXIT_CONFIGURATION)
            echo(
                f"{data_dir} holds node {node.node_id}. A new cluster will start from its data.",
                "Messages that the other nodes acknowledged, but that had not reached this node, are lost.",
                "Never start another node of the old cluster with its old data. Move that away first.",
            )
            _confirm(node.node_id)
            report = node.recover(secrets.token_hex(16))
    echo(
        f"Kept everything up to index {report.applied_index}, including {report.replayed_count} entries that may not "
        "have been acknowledged.",
        "Start all members, the others empty. They will form a new cluster.",
    )
    if report.shard:
        echo(_last_step(report.shard))


def _last_step(shard: str) -> str:
    command = "'falconq shard adopt' at one of its nodes" if shard == FIRST_SHARD else f"'falconq shard accept {shard}'"
    return f"The shard serves nothing until you then run {command}."


def _confirm(node_id: str) -> None:
    if typer.prompt(f"Type {node_id} to continue", default="", show_default=False).strip() != node_id:
        echo("Nothing was changed.")
        raise typer.Exit(EXIT_NOTHING)
