"""`falconq consume`, `pull`, `ack`, `peek` and `replay`: messages as lines of JSON.

Rules:
- `consume` acknowledges what it has printed, and releases what it has not.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Annotated, Any

import msgspec
import typer

from falconq_cluster.cli.common import (
    EXIT_NOTHING,
    EXIT_REFUSED,
    EXIT_USAGE,
    LOCAL,
    TIMEOUT_S,
    AsJson,
    Consumer,
    Timeout,
    Topic,
    Url,
    asking,
    line,
    show,
    stop,
)

PULL_MAX = 100
WAIT_MS = 5_000
PAGE = 1_000
LEASES_MAX = 400

Count = Annotated[int | None, typer.Option("--max", min=1, help="Most messages; default: all that are there.")]
Full = Annotated[bool, typer.Option("--json", help="Print messages with their ids, priorities and headers.")]
Partition = Annotated[int | None, typer.Option(help="Number of the partition.")]


def consume(
    topic: Topic,
    consumer: Consumer,
    *,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Wait for more messages; Ctrl-C ends it.")] = False,
    count: Count = None,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: Full = False,
) -> None:
    """Print a consumer's messages, one a line, and acknowledge them."""
    printed_count = 0
    with suppress(KeyboardInterrupt), asking(url, timeout) as client:
        while count is None or printed_count < count:
            wanted = PULL_MAX if count is None else min(PULL_MAX, count - printed_count)
            messages = client.pull(topic, consumer, count=wanted, wait_ms=WAIT_MS if follow else 0)
            if not messages and not follow:
                return
            leases = [message.lease.id for message in messages if message.lease]
            done = 0
            try:
                for message in messages:
                    line(message if as_json else message.message)
                    done += 1
            finally:
                if leases:
                    client.settle(topic, consumer, ack=leases[:done], release=leases[done:])
            printed_count += done


def pull(
    topic: Topic,
    consumer: Consumer,
    *,
    count: Annotated[int, typer.Option("--max", min=1, max=LEASES_MAX, help="Most messages.")] = 1,
    wait_s: Annotated[float, typer.Option("--wait", min=0, max=20, help="Seconds to wait for a message.")] = 0,
    lease_s: Annotated[float | None, typer.Option("--lease", help="Seconds until others get it.")] = None,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    _as_json: Annotated[bool, typer.Option("--json", help="Changes nothing: the lines are JSON.")] = False,
) -> None:
    """Lease messages and print them with their leases, for `ack`; exit code 1 if there are none."""
    with asking(url, timeout) as client:
        lease_ms = None if lease_s is None else round(lease_s * 1000)
        messages = client.pull(topic, consumer, count=count, wait_ms=round(wait_s * 1000), lease_ms=lease_ms)
        for message in messages:
            line(message)
    if not messages:
        raise typer.Exit(EXIT_NOTHING)


def ack(
    topic: Topic,
    consumer: Consumer,
    leases: Annotated[list[str] | None, typer.Argument(help="Ids of leases; without any, the lines of `pull`.")] = None,
    *,
    nack: Annotated[bool, typer.Option("--nack", help="It failed: deliver it again.")] = False,
    delay_s: Annotated[float | None, typer.Option("--delay", help="With --nack: seconds until then.")] = None,
    reject: Annotated[
        str | None, typer.Option("--reject", help="Move it to the dead letters, for this reason.")
    ] = None,
    release: Annotated[bool, typer.Option("--release", help="It was not tried: deliver it at once.")] = False,
    extend_s: Annotated[
        float | None, typer.Option("--extend", help="Let the lease end this number of seconds from now.")
    ] = None,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: AsJson = False,
) -> None:
    """Acknowledge messages, or say what else became of them; exit code 65 if a lease was lost."""
    from falconq_cluster.client import Extend, Nack, Reject  # noqa: PLC0415 (only commands that ask need it)

    if (nack or delay_s is not None) + (reject is not None) + release + (extend_s is not None) > 1:
        raise stop("give one of --nack, --reject, --release and --extend", EXIT_USAGE)
    ids = leases or list(_leases_of_stdin())
    ok, failed = 0, []
    with asking(url, timeout) as client:
        for start in range(0, len(ids), LEASES_MAX):
            part = ids[start : start + LEASES_MAX]
            groups: dict[str, Any] = {"ack": part}
            if nack or delay_s is not None:
                delay_ms = None if delay_s is None else round(delay_s * 1000)
                groups = {"nack": [Nack(each, delay_ms) for each in part]}
            elif reject is not None:
                groups = {"reject": [Reject(each, reject) for each in part]}
            elif release:
                groups = {"release": part}
            elif extend_s is not None:
                groups = {"extend": [Extend(each, round(extend_s * 1000)) for each in part]}
            settled = client.settle(topic, consumer, **groups)
            ok += settled.ok
            failed += settled.failed
    show({"ok": ok, "failed": failed}, as_json=as_json, text=f"done: {ok}")
    if failed:
        raise stop(f"{len(failed)} of {len(ids)} leases were not changed; the first: {failed[0].detail}", EXIT_REFUSED)


def _leases_of_stdin() -> Iterator[str]:
    """Reads ids, or what `pull` prints."""
    for number, each in enumerate(sys.stdin, 1):
        word = each.strip()
        if not word.startswith("{"):
            yield from [word] if word else []
            continue
        try:
            yield str(msgspec.json.decode(word)["lease"]["id"])
        except (msgspec.DecodeError, KeyError, TypeError) as error:
            raise stop(f"line {number} has no lease; give lines that `falconq pull` printed", EXIT_USAGE) from error


def peek(
    topic: Topic,
    *,
    count: Annotated[int, typer.Option("--max", min=1, max=PAGE, help="Most messages.")] = 10,
    offset: Annotated[int | None, typer.Option(help="First offset; default: the oldest message.")] = None,
    partition: Partition = None,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: Full = False,
) -> None:
    """Print messages without any consumer noticing."""
    with asking(url, timeout) as client:
        for message in client.peek(topic, count=count, offset=offset, partition=partition).messages:
            line(message if as_json else message.message)


def replay(
    topic: Topic,
    *,
    start: Annotated[
        str | None, typer.Option("--from", help="offset:17 or time:2026-01-31T12:00:00Z; default: the oldest message.")
    ] = None,
    count: Count = None,
    partition: Partition = None,
    url: Url = LOCAL,
    timeout: Timeout = TIMEOUT_S,
    as_json: Full = False,
) -> None:
    """Print all that a partition keeps, by offset."""
    left = count or sys.maxsize
    with asking(url, timeout) as client:
        following = start
        while left:
            page = client.replay(topic, start=following, count=min(PAGE, left), partition=partition)
            for message in page.messages:
                line(message if as_json else message.message)
            left -= len(page.messages)
            if page.following is None:
                return
            following = str(page.following)
