"""`falconq limit` manages the limits that single partition keys have of their own."""

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from falconq_cluster.cli.shell.connection import Connection, Topic, with_connection
from falconq_cluster.cli.shell.help import App
from falconq_cluster.cli.shell.options import AsJson
from falconq_cluster.cli.shell.output import EXIT_USAGE, counted, print_json, show, stop
from falconq_cluster.cli.shell.responses import show_outcome, with_outcome
from falconq_cluster.cli.shell.tables import table
from falconq_cluster.common.units import format_rate

if TYPE_CHECKING:
    from falconq_cluster.client import Client, KeyLimit

app = App(help="Give single partition keys limits of their own.")

PartitionKey = Annotated[str, typer.Argument(metavar="KEY", help="The partition key.")]


def all_limits(client: Client, topic: str) -> Iterator[KeyLimit]:
    """Yields the limits of all keys of the topic, in the order of the node's pages."""
    page = client.key_limits(topic, fresh=True)
    yield from page.limits
    while page.next is not None:
        page = client.key_limits(topic, after=page.next, fresh=True)
        yield from page.limits


@app.command("list")
@with_connection
def list_limits(
    topic: Topic,
    key: Annotated[str | None, typer.Argument(metavar="[KEY]", help="Show only this partition key.")] = None,
    *,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """List the keys that have limits of their own.

    Examples:
        falconq limit list orders
        falconq limit list orders acme
    """
    with connection.client() as client:
        if key is None:
            found = sorted(all_limits(client, topic), key=lambda each: each.partition_key)
        else:
            limit = client.key_limit(topic, _checked(key))
            found = [] if limit is None else [limit]
    if as_json:
        print_json(found)
        return
    rows = [(each.partition_key, each.max_in_flight, each.rate and format_rate(each.rate)) for each in found]
    table(("key", "max in flight", "rate"), rows, shorten=("key",))


@app.command("set")
@with_connection
def set_limits(
    topic: Topic,
    key: PartitionKey,
    *,
    max_in_flight: Annotated[int | None, typer.Option(min=1, help="How many of its jobs may run at a time.")] = None,
    rate: Annotated[str | None, typer.Option(help="A limit of its deliveries, such as 20/s.")] = None,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Replace the limits of one key.

    For the option that you leave out, the topic's maxInFlightPerKey or the consumer's ratePerKey applies to the key.

    Examples:
        falconq limit set orders acme --max-in-flight 20 --rate 50/s
    """
    from falconq_cluster.client.calls.key_limits import limit_key

    if max_in_flight is None and rate is None:
        raise stop("give --max-in-flight, --rate or both; 'falconq limit remove' removes a key's limits", EXIT_USAGE)
    with connection.client() as client:
        client.topic(topic)  # A mistyped name must not create a topic.
        outcome = client.ask(with_outcome(limit_key(topic, _checked(key), max_in_flight=max_in_flight, rate=rate)))
    found = outcome.result
    running = f"maxInFlight {found.max_in_flight}" if found.max_in_flight else "no maxInFlight of its own"
    paced = f"the rate {format_rate(found.rate)}" if found.rate else "no rate of its own"
    show_outcome(outcome, as_json=as_json, text=f"key {key} of topic {topic} now has {running}, and {paced}")


@app.command("remove")
@with_connection
def remove_limits(topic: Topic, key: PartitionKey, *, as_json: AsJson = False, connection: Connection) -> None:
    """Remove a key's own limits, so that those for all keys apply to it again.

    Examples:
        falconq limit remove orders acme
    """
    from falconq_cluster.client.calls.key_limits import limit_key

    with connection.client() as client:
        client.topic(topic)  # A mistyped name must not create a topic.
        outcome = client.ask(with_outcome(limit_key(topic, _checked(key))))
    show_outcome(outcome, as_json=as_json, text=f"removed the limits of key {key} in topic {topic}")


@app.command("import")
@with_connection
def import_limits(
    topic: Topic,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A JSON list, as 'limit list --json' prints it.")],
    *,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Set the limits of all keys in a file, such as the limits.json of 'falconq topic export'.

    Other keys keep their limits. If the command is interrupted, run it again.

    Examples:
        falconq limit import orders exported/limits.json
    """
    from falconq_cluster.client import KeyLimit

    try:
        limits = msgspec.json.decode(file.read_bytes(), type=list[KeyLimit])
    except (OSError, msgspec.DecodeError) as error:
        raise stop(f"{file} can't be read as a list of limits: {error}", EXIT_USAGE) from error
    with connection.client() as client:
        client.topic(topic)  # A mistyped name must not create a topic.
        for each in limits:
            client.limit_key(topic, _checked(each.partition_key), max_in_flight=each.max_in_flight, rate=each.rate)
    show({"count": len(limits)}, as_json=as_json, text=f"set the limits of {counted(len(limits), 'key')} in {topic}")


def _checked(key: str) -> str:
    if not key:
        raise stop("a partition key can't be empty", EXIT_USAGE)
    return key
