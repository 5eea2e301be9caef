"""`falconq shard split` moves families into a new shard, by way of a backup.

The cluster records a split's progress, and this command only performs the next step. So it can be interrupted at
any moment and run again, also on another machine.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from falconq_cluster.cli.commands import backups
from falconq_cluster.cli.connection import Connection, with_connection
from falconq_cluster.cli.options import AsJson, FamilyDots, duration_option
from falconq_cluster.cli.output import EXIT_UNKNOWN, EXIT_USAGE, echo, show, stop
from falconq_cluster.cli.shard_consent import with_consent
from falconq_cluster.config.shards import FIRST_SHARD

if TYPE_CHECKING:
    from falconq_cluster.client import Client
    from falconq_cluster.client.calls.shards import Shard

POLL_S = 0.25
RETRY_REFUSED_S = 5.0
"""If the cluster refuses the new shard's members, wait this long to ask again. Each refusal adds to the audit log."""


@with_connection
def split(
    shard: Annotated[str, typer.Argument(metavar="SHARD", help="Name of the new shard.")],
    families: Annotated[
        list[str] | None,
        typer.Argument(metavar="FAMILY", help="The families to move. Leave them out to continue."),
    ] = None,
    *,
    file: Annotated[
        Path | None, typer.Option("--file", metavar="FILE", help="Where to write the backup. Defaults to SHARD.backup.")
    ] = None,
    wait_s: Annotated[float, duration_option("--wait", "How long to wait for the new members.")] = 1800,
    family_dots: FamilyDots = None,
    force: Annotated[bool, typer.Option("--force", help="Accept fewer members than the source has.")] = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Move families, with their messages, into a new shard.

    The families pause from the first step until you have restored the backup on the new members and started them.
    After an interruption, run the command again. 'falconq shard remove' aborts the split.

    Examples:
        falconq shard split shard-1 shop billing
        falconq shard split shard-1
    """
    file = file or Path(f"{shard}.backup")
    with connection.client() as client:
        listed = client.shards()
        splitting = _Split(client, shard, connection.timeout_s, listed.position, force=force)
        known = listed.named(shard)
        if known is None and not families:
            raise stop(f"no split into {shard} is in progress; name the families to begin one", EXIT_USAGE)
        if known is None:
            _check_new_file(file)
        source = splitting.source_of(families) if families else None
        try:
            if known is not None and known.split is not None:
                source = known.split.source
                splitting.move(source, families or known.split.families, file, wait_s, family_dots)
            elif known is None and source is not None:
                splitting.move(source, families or [], file, wait_s, family_dots)
            elif source not in (None, shard):
                raise stop(f"{shard} exists already; a split needs a new name", EXIT_USAGE)
        except BaseException:
            splitting.remind()
            raise
        found = splitting.wait_for_cleanup()
    done = f"{shard} serves its families" + (f"; you can delete {file}" if file.exists() else "")
    show(found, as_json=as_json, text=done)


def _check_new_file(file: Path) -> None:
    """Ends the command before any family pauses, unless the backup can be written."""
    if file.exists():
        raise stop(f"{file} already exists; delete it, or choose another name with --file", EXIT_USAGE)
    try:
        file.touch()
        file.unlink()
    except OSError as error:
        raise stop(f"{file} can't be written: {error.strerror}; choose another with --file", EXIT_USAGE) from error


class _Split:
    """The steps of one split. Progress goes to stderr."""

    def __init__(self, client: Client, name: str, timeout_s: float, position: int, *, force: bool) -> None:
        self._client = client
        self._position = position
        """The latest version of the directory that a node has shown."""
        self._force = force
        self._name = name
        self._timeout_s = timeout_s
        self._is_paused = False
        self._refused_at: dict[str, float] = {}
        """The time of the last refusal, by the cluster id of the new members."""

    def source_of(self, families: list[str]) -> str:
        """Returns the one shard that holds all of these families."""
        homes = {self._client.home(family).shard for family in families}
        if len(homes) > 1:
            raise stop(f"the families are in {' and '.join(sorted(homes))}; a split has one source", EXIT_USAGE)
        return homes.pop()

    def move(self, source: str, families: list[str], file: Path, wait_s: float, family_dots: int | None) -> None:
        """Pauses the families, backs up their shard, and waits until the new shard has become their home."""
        echo(f"[1/4] Pausing {', '.join(families)} in {source}.", err=True)

        def is_fenced() -> bool:
            found = self._client.split_shard(self._name, source, families, family_dots=family_dots)
            self._is_paused = True
            return found.split is None or found.split.fenced

        _wait(is_fenced, self._timeout_s, f"{source} has not confirmed the pause")
        if not self._is_accepted():
            self._copy(source, file)
            self._instruct(file)
            _wait(self._is_accepted, wait_s, f"the members of {self._name} are not running with the backup yet")
        self._is_paused = False

    def _copy(self, source: str, file: Path) -> None:
        if file.exists():
            echo(f"[2/4] Using the backup in {file}.", err=True)
            return
        found = self._client.shards().named(source)
        size = f", whose messages take {found.status.bytes / 1e6:,.0f} MB," if found and found.status else ""
        echo(f"[2/4] Copying {source}{size} to {file}.", err=True)
        backups.save(file, self._client, source)

    def _instruct(self, file: Path) -> None:
        first = self._client.shards().named(FIRST_SHARD)
        directory = ",".join(filter(None, (member.shard_address for member in first.members))) if first else ""
        echo(
            f"[3/4] Waiting for {self._name}. On each of its members, run:",
            f"        falconq node restore {shlex.quote(str(file))} --data-dir DIR",
            f"        falconq serve --data-dir DIR --shard {self._name} --node-id NAME --peers NAME=HOST:PORT,... "
            f"--shard-address HOST:PORT --directory {directory or 'ADDRESSES'} ...",
            err=True,
        )

    def _is_accepted(self) -> bool:
        """Returns whether the new shard has the families, after trying to accept its members if they are running."""
        from falconq_cluster.client.errors import PreconditionFailed

        found = self._client.shards()
        known = found.named(self._name)
        # A node that has just restarted lists an old directory. An abort is a change, so it shows only in a newer one.
        if found.position < self._position or (known is None and found.position == self._position):
            return False
        self._position = found.position
        if known is None:
            self._is_paused = False
            raise stop(f"the split into {self._name} was aborted", EXIT_UNKNOWN)
        if known.split is None:
            return True
        for pending in found.pending:
            refused_at = self._refused_at.get(pending.cluster_id)
            if pending.name != self._name or (refused_at and time.monotonic() < refused_at + RETRY_REFUSED_S):
                continue
            try:
                with_consent(partial(self._client.accept_shard, self._name), force=self._force, yes=True)
            except PreconditionFailed as error:
                if refused_at is None:
                    reason = error.message.replace("'force'", "--force")
                    echo(f"      The running members of {self._name} can't be used: {reason}", err=True)
                self._refused_at[pending.cluster_id] = time.monotonic()
            else:
                return True
        return False

    def wait_for_cleanup(self) -> Shard | None:
        """Waits until no reachable shard holds another shard's topics, and returns the new shard."""
        echo(f"[4/4] The families are in {self._name}. Each shard is deleting the other's topics.", err=True)

        def is_clean() -> bool:
            return not any(shard.status and shard.status.foreign_topics for shard in self._client.shards().shards)

        _wait(is_clean, self._timeout_s, "the split is complete, but the shards are still deleting topics")
        return self._client.shards().named(self._name)

    def remind(self) -> None:
        """Tells the user what to do about families that may remain paused."""
        if self._is_paused:
            echo(
                f"The families stay paused. Continue with 'falconq shard split {self._name}', or abort with "
                f"'falconq shard remove {self._name}'.",
                err=True,
            )


def _wait(is_done: Callable[[], bool], timeout_s: float, otherwise: str) -> None:
    if not holds_within(is_done, timeout_s):
        raise stop(otherwise, EXIT_UNKNOWN)


def holds_within(is_done: Callable[[], bool], timeout_s: float) -> bool:
    """Polls a condition, and returns whether it has come true in time."""
    deadline = time.monotonic() + timeout_s
    while not is_done():
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_S)
    return True
