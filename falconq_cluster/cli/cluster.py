"""`falconq cluster …`: its nodes, its leader, backups."""

from __future__ import annotations

from typing import Annotated

import typer

from falconq_cluster.cli import backups
from falconq_cluster.cli.common import (
    LOCAL,
    TIMEOUT_S,
    AsJson,
    Timeout,
    Url,
    asking,
    line,
    show,
    table,
)

app = typer.Typer(help="The cluster: nodes, leader, backup.", no_args_is_help=True)
app.command()(backups.backup)


@app.command()
def status(*, url: Url = LOCAL, timeout: Timeout = TIMEOUT_S, as_json: AsJson = False) -> None:
    """Show the nodes as one of them sees them."""
    with asking(url, timeout) as client:
        found = client.cluster()
    if as_json:
        line(found)
        return
    typer.echo(
        f"cluster {found.cluster_id}, leader {found.leader or 'unknown'}, term {found.term}, seen by {found.node}"
    )
    if found.awaited_upgrades:
        awaited = ", ".join(found.awaited_upgrades)
        typer.echo(f"cluster version {found.cluster_version}; it rises when {awaited} can read the next")
    rows = [
        (each.id, each.state, each.version, each.http_address, each.match_index, each.lag_ms) for each in found.nodes
    ]
    table(("node", "state", "release", "address", "index", "lag ms"), rows)


@app.command()
def transfer(
    to: Annotated[str, typer.Argument(help="Node that shall lead.")],
    *,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Make another node the leader, before the old one is stopped for long."""
    with asking(url, timeout) as client:
        show(client.move_leader(to), as_json=as_json, text=f"{to} leads")


@app.command()
def add(
    member: Annotated[str, typer.Argument(help="New node and its Raft address: NAME=HOST:PORT.")],
    *,
    replaces: Annotated[str | None, typer.Option(help="Member to remove once the new one has all data.")] = None,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Add a member while the cluster serves; start its node before or after."""
    name, equals, address = member.partition("=")
    if not equals:
        raise typer.BadParameter(f"'{member}' is not NAME=HOST:PORT", param_hint="MEMBER")
    with asking(url, timeout) as client:
        found = client.add_member(name, address, replaces=replaces)
    show(found, as_json=as_json, text=f"{name} becomes a member once it has caught up: see 'falconq cluster status'")


@app.command()
def remove(
    member: Annotated[str, typer.Argument(help="Member to remove.")],
    *,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Remove a member while the cluster serves; its node ends by itself."""
    with asking(url, timeout) as client:
        found = client.remove_member(member)
    show(found, as_json=as_json, text=f"{member} is removed as soon as the others can do without it")
