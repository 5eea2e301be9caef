"""`falconq shard` shows and changes the shards of a cluster."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from falconq_cluster.cli.cluster import shard_move
from falconq_cluster.cli.cluster.shard_consent import Force, with_consent
from falconq_cluster.cli.shell.connection import Connection, with_connection
from falconq_cluster.cli.shell.help import App
from falconq_cluster.cli.shell.only_names import only
from falconq_cluster.cli.shell.options import AsJson, FamilyDots, Yes
from falconq_cluster.cli.shell.output import EXIT_UNKNOWN, confirm, echo, print_json, show, stop, warn
from falconq_cluster.cli.shell.tables import table
from falconq_cluster.server.config.shards import FIRST_SHARD

if TYPE_CHECKING:
    from falconq_cluster.client import Client
    from falconq_cluster.client.answers import Cluster
    from falconq_cluster.client.calls.shards import Shard, Shards

app = App(help="Add shards, and choose which topics they hold.")

Name = Annotated[str, typer.Argument(metavar="SHARD", help="Name of the shard.")]
OLD_COPY_MS = 5000
FOLLOW_S = 10.0
"""How long `adopt` waits for the other shards to copy shard-0's directory of shards."""
SEPARATED = (
    "new families may now get different homes; topics that are joined by forward or deadLetterTopic need the same "
    "one, so name them alike or use 'falconq shard place'"
)


@app.command("list")
@with_connection
def list_shards(*, as_json: AsJson = False, connection: Connection) -> None:
    """List the shards, with their leaders and sizes.

    Examples:
        falconq shard list
    """
    with connection.client() as client:
        found = client.shards()
    if as_json:
        print_json(found)
        return
    table(("shard", "state", "placement", "members", "leader", "topics", "messages", "bytes"), map(_row, found.shards))
    for notice in _notices(found):
        echo(notice)


def _notices(found: Shards) -> Iterator[str]:
    """Yields each problem that needs an operator, with the command to run next."""
    if found.unavailable:
        yield f"This node does not serve: {found.unavailable}."
        return  # This node's list of shards may be out of date.
    for shard in found.shards:
        name, status = shard.name, shard.status
        for move in shard.moves:
            yield f"Move of {shard_move.describe(move, name)}."
            if move.state == "failed":
                command = f"falconq shard move {' '.join(move.families)} {name} --abort"
                yield f"  To give it up and clear this notice, run '{command}'."
        if shard.split is not None:
            yield (
                f"Paused in {shard.split.source}: {', '.join(shard.split.families)}. Abort their unfinished split "
                f"with 'falconq shard remove {name}', and use 'falconq shard move' instead."
            )
        elif status is None and name != FIRST_SHARD and all(each.name != name for each in found.pending):
            yield (
                f"{name} does not respond. Start it, restore it and run 'falconq shard accept {name}', or give it up "
                f"with 'falconq shard remove {name} --force'."
            )
        elif status is not None and (status.copy_age_ms or 0) > OLD_COPY_MS:
            yield f"{name} has an old copy of the directory, and accepts revoked tokens; {_reconnect(found)}."
    if not any(shard.open for shard in found.shards):
        yield shard_move.NONE_OPEN
    for pending in found.pending:
        known = found.named(pending.name)
        if known is not None and known.status is not None:
            yield f"Another group calls itself {pending.name}, at {pending.shard_address}. It does not serve; stop it."
        elif known is None or known.split is None:
            command = "add" if known is None else "accept"
            yield f"{pending.name} is running and waits for 'falconq shard {command} {pending.name}'."


def _reconnect(found: Shards) -> str:
    first = found.named(FIRST_SHARD)
    addresses = ",".join(filter(None, (member.shard_address for member in first.members))) if first else "ADDRESSES"
    return f"check that it reaches {FIRST_SHARD}, or restart it with --directory {addresses}"


def _row(shard: Shard) -> Sequence[object]:
    recorded = (shard.name, shard.state, "open" if shard.open else "closed", len(shard.members))
    status = shard.status
    if status is None:
        return (*recorded, "(no response)", None, None, None)
    return (*recorded, status.leader or "(none)", status.topics, status.messages, status.bytes)


@app.command()
@with_connection
def families(
    shard: Annotated[
        str | None, typer.Argument(metavar="SHARD", help="Name of the shard, if there are several.")
    ] = None,
    *,
    count: Annotated[int, typer.Option("--max", min=1, help="Show at most this many.")] = 100,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """List the families of a shard, the largest first.

    A family is all topics whose names agree up to the first dot.

    Examples:
        falconq shard families shard-0 --max 10
    """
    with connection.client() as client:
        if shard is None:
            shard = only([each.name for each in client.shards().shards], "shard", "the cluster")
        found = client.families(shard, count=count)
    if as_json:
        print_json(found)
        return
    rows = [(each.family, each.topics, each.messages, each.bytes) for each in found]
    table(("family", "topics", "messages", "bytes"), rows, shorten=("family",))


@app.command()
@with_connection
def add(
    shard: Name,
    *,
    is_open: Annotated[bool, typer.Option("--open", help="Place new families here automatically.")] = False,
    family_dots: FamilyDots = None,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Add a running, empty shard.

    Start its members first, with --shard, --shard-address and --directory. Existing topics stay where they are.

    Examples:
        falconq shard add shard-1 --open
    """
    with connection.client() as client:
        found = client.add_shard(shard, is_open=is_open, family_dots=family_dots)
    closed = "; it gets no topics until you run 'falconq shard place' or 'falconq shard open'"
    show(found, as_json=as_json, text=f"added {shard}{'' if found.open else closed}")
    if found.open:
        warn(SEPARATED)


@app.command("open")
@with_connection
def open_shard(shard: Name, *, as_json: AsJson = False, connection: Connection) -> None:
    """Place new families in a shard automatically.

    Examples:
        falconq shard open shard-1
    """
    with connection.client() as client:
        show(client.update_shard(shard, is_open=True), as_json=as_json, text=f"{shard} is open")
    warn(SEPARATED)


@app.command()
@with_connection
def close(shard: Name, *, as_json: AsJson = False, connection: Connection) -> None:
    """Stop placing new families in a shard.

    Examples:
        falconq shard close shard-0
    """
    with connection.client() as client:
        found = client.update_shard(shard, is_open=False)
    show(found, as_json=as_json, text=f"{shard} is closed; it keeps serving its families")


@app.command()
@with_connection
def place(
    family: Annotated[str, typer.Argument(metavar="FAMILY", help="A family, or one of its topics.")],
    shard: Annotated[str | None, typer.Argument(metavar="SHARD", help="Its new home.")] = None,
    *,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Show or choose the home of a family.

    For a family that has held messages, use 'falconq shard move'.

    Examples:
        falconq shard place shop.orders
        falconq shard place shop shard-1
    """
    with connection.client() as client:
        found = client.home(family) if shard is None else client.place_family(family, shard)
    text = f"family {found.family} is in {found.shard}"
    if found.moving_to:
        text += f", and is moving to {found.moving_to}"
    elif not found.placed:
        text = f"family {found.family} is not placed; any topics that it has are in {found.shard}"
    show(found, as_json=as_json, text=text)


app.command()(shard_move.move)
app.command()(shard_move.drain)


@app.command()
@with_connection
def balance(
    *,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the transfers without making them.")] = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Spread the shards' leaders evenly over the hosts.

    Members share a host if they have the same host_name, which defaults to the host in their addresses.

    Examples:
        falconq shard balance --dry-run
    """
    with connection.client() as client:
        shards = [shard for shard in client.shards().shards if shard.status and shard.status.leader]
        hosts = {shard.name: _reachable_hosts(shard, client.cluster(shard=shard.name)) for shard in shards}
        transfers = plan_transfers(shards, hosts)
        for name, leader in transfers.items():
            if not dry_run:
                client.move_leader(leader, shard=name)
            if not as_json:
                echo(f"{leader} {'would lead' if dry_run else 'now leads'} {name}")
    if as_json:
        print_json({"leaders": transfers})
    elif not transfers:
        echo("the leaders are balanced")


def plan_transfers(shards: Sequence[Shard], hosts: Mapping[str, Mapping[str, str]]) -> dict[str, str]:
    """Returns new leaders by shard. Leadership moves only to a host that has at least two fewer leaders.

    `hosts` maps each shard's name to the hosts of its reachable members.
    """
    before = {
        shard.name: leader
        for shard in shards
        if shard.status and (leader := shard.status.leader or "") in hosts[shard.name]
    }
    leaders = dict(before)
    counts = Counter(hosts[name][leader] for name, leader in leaders.items())
    has_moved = True
    while has_moved:
        has_moved = False
        for name, leader in leaders.items():
            best, host = min(hosts[name].items(), key=lambda candidate: counts[candidate[1]])
            if counts[host] + 1 < counts[hosts[name][leader]]:
                counts[hosts[name][leader]] -= 1
                counts[host] += 1
                leaders[name], has_moved = best, True
    return {name: leader for name, leader in leaders.items() if leader != before[name]}


def _reachable_hosts(shard: Shard, cluster: Cluster) -> dict[str, str]:
    """Returns the host of each connected member.

    The name that a member reports is preferred to its address, because a pod's address does not identify its machine.
    """
    reported = {node.id: node.report and node.report.host_name for node in cluster.nodes if node.connected}
    return {
        member.id: reported[member.id] or (member.shard_address or member.http_address or "").rpartition(":")[0]
        for member in shard.members
        if member.id in reported
    }


@app.command()
@with_connection
def remove(
    shard: Name, *, force: Force = False, yes: Yes = False, as_json: AsJson = False, connection: Connection
) -> None:
    """Remove a shard that has no topics.

    With --force, it gives up a shard that does not serve. Its families return to shards that have kept a copy.

    Examples:
        falconq shard remove shard-1
    """
    with connection.client() as client:
        known = client.shards().named(shard)
        if known is not None and known.state == "lost":
            confirm(f"Give up {shard} and all of its messages?", yes=yes)
        with_consent(partial(client.remove_shard, shard), force=force, yes=yes)
    if known is not None and known.split is not None:
        text = f"aborted the split into {shard}; stop its members and delete their data"
    elif known is not None and known.status is not None and known.status.leader:
        text = f"removed {shard}; stop its members and delete their data"
    else:
        text = f"removed {shard}; if its data turns up, start it and run 'falconq shard accept {shard}'"
    show({"status": "removed", "name": shard}, as_json=as_json, text=text)


@app.command()
@with_connection
def accept(
    shards: Annotated[list[str], typer.Argument(metavar="SHARD", help="Names of the shards.")],
    *,
    force: Force = False,
    yes: Yes = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Accept shards that were restored or recovered.

    Examples:
        falconq shard accept shard-1 shard-2
    """
    with connection.client() as client:
        exits = []
        for shard in shards:
            try:
                with connection.explained():
                    found = with_consent(partial(client.accept_shard, shard), force=force, yes=yes)
                show(found, as_json=as_json, text=f"{shard} serves again")
            except typer.Exit as end:  # Go on, so the user sees every shard's losses before using --force.
                if force:
                    raise
                exits.append(end)
    if exits:
        raise exits[0]


@app.command()
@with_connection
def adopt(
    *,
    without: Annotated[
        list[str] | None,
        typer.Option(metavar="SHARD", help="Mark this shard as lost instead of waiting for it. Can be repeated."),
    ] = None,
    force: Force = False,
    yes: Yes = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Reconnect a restored shard-0 with the other shards.

    It merges their copies of the homes and tokens. Run it at a node of shard-0, or name one with --url.

    Examples:
        falconq shard adopt
    """
    with connection.client() as client:
        adopted = with_consent(partial(client.adopt_shards, without=without or ()), force=force, yes=yes)
        found, late = _await_copies(client, adopted, min(FOLLOW_S, connection.timeout_s))
    show(
        found, as_json=as_json, text="shard-0 serves again; 'falconq shard list' shows shards that wait to be accepted"
    )
    if late:
        raise stop(f"the directory has not reached {', '.join(late)}; for each, {_reconnect(found)}", EXIT_UNKNOWN)


def _await_copies(client: Client, adopted: Shards, timeout_s: float) -> tuple[Shards, list[str]]:
    """Waits until every responding shard has copied the directory of shards as `adopted` shows it.

    Returns the latest list of shards, and the names of those that have not copied it in time.
    """
    found = adopted

    def late() -> list[str]:
        return [shard.name for shard in found.shards if shard.status and shard.status.position < adopted.position]

    def is_copied() -> bool:
        nonlocal found
        found = client.shards()
        return not late()

    shard_move.holds_within(is_copied, timeout_s)
    return found, late()
