"""`falconq cluster` shows and changes the members and the leader of a cluster."""

from datetime import timedelta
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from falconq_cluster.cli.backups import backups
from falconq_cluster.cli.cluster import data_check
from falconq_cluster.cli.shell.connection import Connection, with_connection
from falconq_cluster.cli.shell.help import App
from falconq_cluster.cli.shell.options import AsJson, ShardName, Yes
from falconq_cluster.cli.shell.output import EXIT_USAGE, confirm, echo, print_json, show, stop
from falconq_cluster.cli.shell.responses import show_outcome, with_outcome
from falconq_cluster.cli.shell.tables import table
from falconq_cluster.common.errors import quoted

if TYPE_CHECKING:
    from falconq_cluster.client.answers import Cluster

app = App(help="Show the status, change members, check data, or make a backup.")


@app.command()
@with_connection
def status(*, shard: ShardName = None, as_json: AsJson = False, connection: Connection) -> None:
    """Show the nodes, as one of them sees them.

    Examples:
        falconq cluster status
    """
    with connection.client() as client:
        found = _with_reports(client.cluster(shard=shard))
    if as_json:
        print_json(found)
        return
    name = f"cluster {found.cluster_id}" if found.cluster_id else "cluster not formed yet"
    echo(f"{name}, leader {found.leader or 'unknown'}, term {found.term}, seen by {found.node}")
    if found.cluster_id is None:
        if missing := [each.id for each in found.nodes if not each.connected]:
            echo(f"it forms when all members are connected; not started or not reachable: {', '.join(missing)}")
    elif found.awaited_upgrades:
        echo(f"cluster version {found.cluster_version}; it rises after upgrading {', '.join(found.awaited_upgrades)}")
    if found.log_time_ahead_ms:
        echo(f"log time is {_ahead(found)} ahead of the members' clocks; see 'falconq cluster reset-clock --help'")
    rows = [
        (
            each.id,
            each.state,
            each.version,
            each.http_address,
            each.match_index,
            each.lag_ms,
            data_check.progress_of(each),
        )
        for each in found.nodes
    ]
    table(("node", "state", "release", "address", "index", "lag ms", "checked"), rows)
    for each in found.nodes:
        if each.connected and each.report is not None and each.report.reasons:
            echo(f"{each.id} is not ready: {'; '.join(each.report.reasons)}")
    data_check.tell_repairs(found)


def _with_reports(cluster: Cluster) -> Cluster:
    """Fills in each member's log index and lag if a follower has responded, since only the leader tracks those.

    The values come from the reports that all members send each other.
    """
    reports = {each.id: each.report for each in cluster.nodes if each.report is not None and each.connected}
    if cluster.leader == cluster.node or cluster.leader not in reports:
        return cluster
    lags_ms = reports[cluster.leader].lags_ms
    nodes = [
        replace(each, match_index=reports[each.id].last_index, lag_ms=lags_ms.get(each.id))
        if each.id in reports
        else each
        for each in cluster.nodes
    ]
    return replace(cluster, nodes=nodes)


app.command()(backups.backup)
app.command()(data_check.check)


@app.command()
@with_connection
def transfer(
    to: Annotated[str, typer.Argument(metavar="NODE", help="Name of the new leader.")],
    *,
    shard: ShardName = None,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Make another node the leader.

    Examples:
        falconq cluster transfer n2
    """
    from falconq_cluster.client.calls.cluster import move_leader

    with connection.client() as client:
        outcome = client.ask(with_outcome(move_leader(to, shard=shard)))
    show_outcome(outcome, as_json=as_json, text=f"{to} is now the leader")


@app.command()
@with_connection
def add(
    member: Annotated[str, typer.Argument(metavar="NAME=HOST:PORT", help="The new node and its Raft address.")],
    *,
    replaces: Annotated[
        str | None, typer.Option(metavar="NODE", help="Remove this member once the new one has caught up.")
    ] = None,
    shard: ShardName = None,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Add a member to the running cluster.

    The new node can be started before or after this command.

    Examples:
        falconq cluster add n4=10.0.0.4:7000 --replaces n1
    """
    name, equals, address = member.partition("=")
    if not equals:
        raise stop(f"{quoted(member)} is not NAME=HOST:PORT, such as n4=10.0.0.4:7000", EXIT_USAGE)
    with connection.client() as client:
        found = client.add_member(name, address, replaces=replaces, shard=shard)
    show(found, as_json=as_json, text=f"{name} becomes a member once it has caught up; see 'falconq cluster status'")


@app.command()
@with_connection
def remove(
    member: Annotated[str, typer.Argument(metavar="NODE", help="Name of the member.")],
    *,
    shard: ShardName = None,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Remove a member from the running cluster.

    The removed node exits by itself.

    Examples:
        falconq cluster remove n4
    """
    with connection.client() as client:
        found = client.remove_member(member, shard=shard)
    show(found, as_json=as_json, text=f"{member} will be removed as soon as the other members can do without it")


@app.command()
@with_connection
def reset_clock(*, shard: ShardName = None, yes: Yes = False, as_json: AsJson = False, connection: Connection) -> None:
    """Set log time back to the members' clocks.

    Use this after wrong clocks have taken log time far ahead. Correct the clocks first. No message is removed, and
    leases go on. Delays that were given while the clocks were wrong are corrected, and other due times stay.

    Examples:
        falconq cluster reset-clock
    """
    with connection.client() as client:
        found, text = client.cluster(shard=shard), "log time is not ahead of the members' clocks; nothing was changed"
        if found.log_time_ahead_ms != 0:
            step = f" by {_ahead(found)}" if found.log_time_ahead_ms else ""
            confirm(f"Set log time back{step}, to the members' clocks?", yes=yes)
            found, text = client.reset_clock(shard=shard), "log time now follows the members' clocks"
    show(found, as_json=as_json, text=text)


def _ahead(cluster: Cluster) -> timedelta:
    return timedelta(seconds=round((cluster.log_time_ahead_ms or 0) / 1000))
