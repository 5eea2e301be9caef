"""`falconq cluster check` has the members check their stored data, and follows their reports."""

import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import typer

from falconq_cluster.cli.shell.connection import Connection, with_connection
from falconq_cluster.cli.shell.options import AsJson, ShardName, duration_option
from falconq_cluster.cli.shell.output import EXIT_UNAVAILABLE, echo, print_json, warn
from falconq_cluster.common.errors import FalconQError

if TYPE_CHECKING:
    from falconq_cluster.client import Client
    from falconq_cluster.client.answers import Cluster, DataCheck, Member

POLL_S = 0.5
MAX_WAIT_S = 3600
ABSENCE_S_MAX = 60
"""Stop waiting for a member that shows no running check or repair for this long.

A member that has found damage restarts, which takes less time.
"""


@with_connection
def check(
    *,
    wait: Annotated[bool, typer.Option(help="Wait until each member has finished.")] = True,
    max_wait_s: Annotated[
        float, duration_option("--max-wait", "Stop waiting after this time. The checks go on.")
    ] = MAX_WAIT_S,
    shard: ShardName = None,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Check the stored data of all members while they serve.

    Each member reads its store and journal at a limited rate, and repairs a damaged store from the others. The exit
    code is 69 if a member can't take part, stops, or has not finished in time.

    Examples:
        falconq cluster check
    """
    with connection.client() as client:
        found = client.check_data(shard=shard)
        before = {each.id: known for each in found.nodes if (known := _check_of(each)) is not None}
        absent = (each.id for each in found.nodes if each.id not in before)
        missed = dict.fromkeys(absent, "it is unreachable")
        for name, result in _results(client, shard, before, max_wait_s) if wait else ():
            if isinstance(result, str):
                missed[name] = result
            elif not as_json:
                is_intact = result.repaired_at == before[name].repaired_at
                echo(f"{name}: {'intact' if is_intact else 'its store was damaged, and has been repaired'}")
        if as_json:
            print_json(client.cluster(shard=shard))
        elif not wait:
            echo("the checks have started; see 'falconq cluster status'")
    for name, reason in missed.items():
        warn(f"{name} was not checked: {reason}")
    if missed:
        raise typer.Exit(EXIT_UNAVAILABLE)


def _results(
    client: Client, shard: str | None, before: Mapping[str, DataCheck], max_wait_s: float
) -> Iterator[tuple[str, DataCheck | str]]:
    """Yields each member's name with its finished check, or with the reason why it is no longer waited for."""
    deadline_s = time.monotonic() + max_wait_s
    working_s = dict.fromkeys(before, time.monotonic())
    told: set[str] = set()
    while working_s and time.monotonic() < deadline_s:
        time.sleep(POLL_S)
        members: list[Member] = []
        with suppress(FalconQError):  # The responding node may be the one that restarts.
            members = client.cluster(shard=shard).nodes
        for member in members:
            if member.id not in working_s or (now := _check_of(member)) is None:
                continue
            if now.repairing and member.id not in told:  # The repair may need the user to act.
                told.add(member.id)
                warn(f"{member.id}: its store is damaged; its /readyz says what the repair waits for")
            if now.percent is not None or now.repairing:
                working_s[member.id] = time.monotonic()
            elif now.checked_at != before[member.id].checked_at:
                del working_s[member.id]
                yield member.id, now
        for name in [name for name, at_s in working_s.items() if time.monotonic() - at_s > ABSENCE_S_MAX]:
            del working_s[name]
            yield name, "it has stopped or restarted, perhaps because it found damage; see its log"
    for name in working_s:
        yield name, "it has not finished within --max-wait; 'falconq cluster status' shows how far it is"


def progress_of(member: Member) -> str | None:
    """Returns a table cell with the time of the member's last complete check, and the progress of a running one."""
    known = _check_of(member)
    if known is None:
        return None
    if known.repairing:
        return "damaged, under repair"
    last = _to_seconds(known.checked_at) if known.checked_at else "never"
    return last if known.percent is None else f"{last}, now {known.percent}%"


def tell_repairs(cluster: Cluster) -> None:
    for member in cluster.nodes:
        if (known := _check_of(member)) is not None and known.repaired_at:
            echo(f"{member.id} last repaired its store at {_to_seconds(known.repaired_at)}")


def _check_of(member: Member) -> DataCheck | None:
    return member.report.check if member.connected and member.report is not None else None


def _to_seconds(moment: str) -> str:
    return f"{moment[:19]}Z"
