"""Assembles the `falconq` command from its subcommands, in the order in which the help lists them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated

import typer

from falconq_cluster import __version__
from falconq_cluster.cli import (
    apply,
    backups,
    benchmark,
    certs,
    cluster,
    consume,
    consumers,
    contexts,
    dead_letters,
    local_cluster,
    nodes,
    probes,
    publish,
    serve,
    tokens,
    top,
    topics,
)
from falconq_cluster.cli.connection import PANEL, URL_HELP, ContextName
from falconq_cluster.cli.help import App
from falconq_cluster.cli.output import echo

COMMANDS: dict[str, dict[str, App | Callable[..., None]]] = {
    "Messages": {
        "publish": publish.publish,
        "consume": consume.consume,
        "pull": consume.pull,
        "ack": consume.ack,
        "peek": consume.peek,
        "replay": consume.replay,
    },
    "Topics and consumers": {
        "apply": apply.apply,
        "topic": topics.app,
        "consumer": consumers.app,
        "dlq": dead_letters.app,
    },
    "Clusters": {
        "top": top.top,
        "bench": benchmark.bench,
        "cluster": cluster.app,
        "backup": backups.app,
        "token": tokens.app,
        "context": contexts.app,
    },
    "Nodes on this machine": {
        "serve": serve.serve,
        "ready": probes.ready,
        "may-stop": probes.may_stop,
        "dev": local_cluster.app,
        "node": nodes.app,
        "certs": certs.app,
    },
}

app = App(name="falconq")
for panel, commands in COMMANDS.items():
    for name, command in commands.items():
        if isinstance(command, App):
            app.add_typer(command, name=name, rich_help_panel=panel)
        else:
            app.command(name, rich_help_panel=panel)(command)


def _show_version(is_wanted: bool) -> None:  # noqa: FBT001 (Typer passes it by position)
    if is_wanted:
        echo(f"falconq {__version__}")
        raise typer.Exit


@app.callback()
def _main(
    *,
    url: Annotated[str | None, typer.Option(metavar="URLS", help=URL_HELP, rich_help_panel=PANEL)] = None,
    context: ContextName = None,
    version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version.")
    ] = False,
) -> None:
    """FalconQ Cluster is a durable message queue with priorities over plain HTTP.

    If the cluster requires a token, set FALCONQ_TOKEN or FALCONQ_TOKEN_FILE. FALCONQ_CA_FILE names the CA certificates
    for https addresses.

    Examples:
        falconq dev up
        falconq publish orders '{"order": 17}' --priority high
        falconq consume orders billing
    """
