"""Assembles the `falconq` command from its subcommands, in the order in which the help lists them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, cast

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
    shards,
    tokens,
    top,
    topics,
)
from falconq_cluster.cli.connection import PANEL, URL_HELP, ContextName
from falconq_cluster.cli.help import App, Group
from falconq_cluster.cli.output import echo


class Root(Group):
    """Loads `serve` only when it is used, because importing the settings takes longer than most commands run."""

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if cmd_name != "serve":
            return super().get_command(ctx, cmd_name)
        from falconq_cluster.cli.serve import application

        return cast(Group, typer.main.get_command(application())).get_command(ctx, cmd_name)


def _serve() -> None:
    """Run a node."""  # This only holds the place of `serve` in the list of commands.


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
        "shard": shards.app,
        "backup": backups.app,
        "token": tokens.app,
        "context": contexts.app,
    },
    "Nodes on this machine": {
        "serve": _serve,
        "ready": probes.ready,
        "may-stop": probes.may_stop,
        "dev": local_cluster.app,
        "node": nodes.app,
        "certs": certs.app,
    },
}

app = App(name="falconq", cls=Root)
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
