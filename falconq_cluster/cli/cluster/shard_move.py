"""`falconq shard move` and `drain` move families between running shards.

The cluster carries the moves out. These commands only begin them and show their progress, so they can be interrupted.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from falconq_cluster.cli.cluster.shard_consent import Force, with_consent
from falconq_cluster.cli.shell.connection import Connection, with_connection
from falconq_cluster.cli.shell.options import AsJson, Yes
from falconq_cluster.cli.shell.output import EXIT_REFUSED, EXIT_USAGE, echo, show, stop, warn

if TYPE_CHECKING:
    from falconq_cluster.client import Client
    from falconq_cluster.client.calls.shards import Family, Move

POLL_S = 0.25
FAMILIES_MAX = 100_000
BATCH_FAMILIES = 50
"""A drain moves about this many families at a time, because all families of one move are paused together."""
NONE_OPEN = "No shard is open, so new families go to shard-0. Choose their shards with 'falconq shard open'."
Plan = list[tuple[str, list[str]]]
"""Each move's target and families."""
NoWait = Annotated[bool, typer.Option("--no-wait", help="Return once the cluster has recorded the move.")]


@with_connection
def move(
    families: Annotated[list[str], typer.Argument(metavar="FAMILY", help="The families to move.")],
    shard: Annotated[str, typer.Argument(metavar="SHARD", help="Their new home.")],
    *,
    abort: Annotated[bool, typer.Option("--abort", help="Stop their move to this shard.")] = False,
    force: Force = False,
    yes: Yes = False,
    no_wait: NoWait = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Move families, with their messages, to another running shard.

    They serve while they are copied, and pause briefly at the end. The move goes on if this command is interrupted;
    run it again to see the progress. A later command for the same family replaces it.

    Examples:
        falconq shard move shop billing shard-1
        falconq shard move shop billing shard-1 --abort
    """
    with connection.client() as client:
        if abort:
            together = (each.families for each in _known_moves(client, shard) if {*families} & {*each.families})
            others = sorted({family for group in together for family in group} - {*families})
            with_consent(partial(client.abort_move, families, shard), force=force, yes=yes)
            if others := [family for family in others if client.home(family).shard != shard]:
                warn(f"the move of {', '.join(others)} is aborted too, because they were to move together")
            homes = _show_homes(client, families, as_json=as_json)
            if arrived := ", ".join(family for family, home in homes.items() if home == shard):
                warn(f"it is too late to abort, because {shard} is already the home of {arrived}; begin a move back")
        else:
            with_consent(partial(client.move_families, families, shard), force=force, yes=yes)
            _watch(client, [(shard, families)], no_wait=no_wait, as_json=as_json)


@with_connection
def drain(
    shard: Annotated[str, typer.Argument(metavar="SHARD", help="The shard to empty.")],
    *,
    to: Annotated[
        list[str] | None,
        typer.Option(metavar="SHARD", help="A shard to fill. Can be repeated. Defaults to the open ones."),
    ] = None,
    force: Force = False,
    yes: Yes = False,
    no_wait: NoWait = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Close a shard, and move all its families to others.

    Families that share a dead-letter topic stay together. Those that programs join with forward may be parted, unless
    --to names a single shard.

    Examples:
        falconq shard drain shard-2
        falconq shard drain shard-2 --to shard-1
    """
    with connection.client() as client:
        others = [each for each in client.shards().shards if each.name != shard and each.state == "active"]
        wanted = to or [each.name for each in others if each.open]
        sizes = {each.name: each.status.bytes for each in others if each.status and each.name in wanted}
        if missing := [name for name in to or () if name not in sizes]:
            raise stop(f"{', '.join(missing)} can't take families; 'falconq shard list' shows the shards", EXIT_USAGE)
        if not sizes:
            raise stop("no other shard is open and responds; name one with --to", EXIT_USAGE)
        for target, families in _plan(client, shard, sizes)[1]:
            with_consent(partial(client.move_families, families, target, dry_run=True), force=force, yes=yes)
        client.update_shard(shard, is_open=False)
        for incoming in client.moves(shard):
            client.abort_move(incoming.families, shard)
        running, plan = _plan(client, shard, sizes)  # It may have received families before it was closed.
        if len({target for target, _ in plan}) > 1:
            warn("families that programs join with forward may be parted; 'falconq shard move' brings them together")
        for target, families in plan:
            client.move_families(families, target, force=force)
        _watch(client, running + plan, no_wait=no_wait, as_json=as_json)
        if not any(each.open for each in others):
            warn(NONE_OPEN)
    if not no_wait and not as_json:
        echo(f"{shard} is closed, and its families have left")


def _known_moves(client: Client, shard: str) -> list[Move]:
    found = client.shards().named(shard)
    return [] if found is None else found.moves


def _plan(client: Client, shard: str, sizes: Mapping[str, int]) -> tuple[Plan, Plan]:
    """Returns the running moves of the shard's families to the other shards, and the moves that are still needed."""
    listed = client.families(shard, count=FAMILIES_MAX, with_empty=True)
    # Check each home, because a family that has just moved away is listed until its old copy is deleted.
    own = {each.family: each for each in listed if client.home(each.family).shard == shard}
    running = [(other, move.families) for other in sizes for move in client.moves(other) if own.keys() & move.families]
    begun = {family for _, families in running for family in families}
    return running, plan_drain([each for name, each in own.items() if name not in begun], sizes)


def plan_drain(families: Sequence[Family], sizes: Mapping[str, int]) -> Plan:
    """Returns the moves that drain a shard, each as a target shard and a batch of families.

    Families that are linked, as by a dead-letter topic, go together to the target with the fewest bytes so far.
    """
    groups: dict[str, set[str]] = {}
    for family in families:
        group = set().union(*(groups.get(name, {name}) for name in (family.family, *family.links)))
        groups |= dict.fromkeys(group, group)
    weights = {each.family: each.bytes + 1 for each in families}
    linked = {tuple(sorted(group)): sum(weights.get(name, 0) for name in group) for group in groups.values()}
    filled, batches = dict(sizes), dict[str, list[list[str]]]()
    for names in sorted(linked, key=lambda names: (-linked[names], names)):
        target = min(filled, key=lambda name: (filled[name], name))
        filled[target] += linked[names]
        own = batches.setdefault(target, [[]])
        if own[-1] and len(own[-1]) + len(names) > BATCH_FAMILIES:
            own.append([])
        own[-1] += names
    return [(target, batch) for target, own in batches.items() for batch in own]


def _watch(client: Client, plan: Plan, *, no_wait: bool, as_json: bool) -> None:
    wanted = {family: target for target, families in plan for family in families}
    if no_wait:
        show({"moving": wanted}, as_json=as_json, text="the move has begun; run the command again to see its progress")
        return
    shown: set[str] = set()

    def is_over() -> bool:
        nonlocal shown
        moves = [(target, each) for target in sorted({*wanted.values()}) for each in client.moves(target)]
        lines = {describe(each, target) for target, each in moves if wanted.keys() & {*each.families}}
        for line in sorted(lines - shown):
            echo(line, err=True)
        shown = lines
        return not lines

    holds_within(is_over, math.inf)
    homes = _show_homes(client, list(wanted), as_json=as_json)
    if stayed := [family for family, home in homes.items() if home != wanted[family]]:
        moves = [(shard.name, move) for shard in client.shards().shards for move in shard.moves]
        failed = [
            describe(move, name) for name, move in moves if move.state == "failed" and {*stayed} & {*move.families}
        ]
        aborted = f"the move of {', '.join(stayed)} was aborted, or another one came after it"
        raise stop("\n".join(failed) or aborted, EXIT_REFUSED)


def describe(move: Move, target: str) -> str:
    text = f"{', '.join(move.families)}: {move.source} -> {target}, {move.state}"
    if move.state == "failed":
        return f"{text}: {move.error}"
    if move.state == "copying" and move.total_bytes:
        text += f", {min(10 * move.copied_bytes // move.total_bytes, 9) * 10}% of {move.total_bytes / 1e6:,.0f} MB"
    return text + (f"; it is retried after this failure: {move.error}" if move.error else "")


def _show_homes(client: Client, families: Sequence[str], *, as_json: bool) -> dict[str, str]:
    homes = {family: client.home(family).shard for family in families}
    if as_json:
        show({"homes": homes}, as_json=True, text="")
    elif homes:
        echo(*(f"family {family} is in {home}" for family, home in homes.items()))
    return homes


def holds_within(is_done: Callable[[], bool], timeout_s: float) -> bool:
    """Polls a condition, and returns whether it has come true in time."""
    deadline = time.monotonic() + timeout_s
    while not is_done():
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_S)
    return True
