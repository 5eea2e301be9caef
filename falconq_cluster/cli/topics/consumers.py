"""`falconq consumer` manages consumers: their lag, position and settings."""

from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from typing import TYPE_CHECKING, Annotated, Any

import typer

from falconq_cluster.cli.jobs.job_texts import age_text
from falconq_cluster.cli.shell.connection import Connection, OptionalConsumer, OptionalTopic, Topic, with_connection
from falconq_cluster.cli.shell.dry_runs import dry_run, is_interactive
from falconq_cluster.cli.shell.help import App
from falconq_cluster.cli.shell.only_names import consumer_of, consumer_to_set, require_name
from falconq_cluster.cli.shell.options import AsJson, Yes
from falconq_cluster.cli.shell.output import (
    EXIT_REFUSED,
    EXIT_USAGE,
    confirm,
    counted,
    echo,
    print_json,
    show,
    stop,
    warn,
)
from falconq_cluster.cli.shell.responses import Outcome, show_outcome, with_outcome, with_verb
from falconq_cluster.cli.shell.tables import fields, table
from falconq_cluster.cli.topics.topics import PAGE, Settings, of_topics
from falconq_cluster.client.calls.values import DELAY_MS_MAX
from falconq_cluster.common.setting_spellings import POSITIONS, parse_reader_position, settings_of_arguments
from falconq_cluster.common.units import format_rate, parse_duration_ms

if TYPE_CHECKING:
    from falconq_cluster.client import Client
    from falconq_cluster.client.answers import Consumer as ConsumerResponse
    from falconq_cluster.client.answers import Position

app = App(help="List, create, move, pause and delete consumers.")


@app.command("list")
@with_connection
def list_consumers(topic: OptionalTopic = None, *, as_json: AsJson = False, connection: Connection) -> None:
    """List the consumers of a topic, or of all topics, with their lag and status.

    Examples:
        falconq consumer list
        falconq consumer list orders
    """
    from falconq_cluster.cli.cluster.activity import activity_of_topics, rate_text

    with (
        connection.client() as client,
        of_topics(connection, client, topic, _consumers_of, lambda each: each.consumer_count) as found,
    ):
        if as_json:
            print_json(found)
            return
        activity = activity_of_topics(client, {each.topic for each in found})
        shown = {(row.topic, row.consumer): (row.status_text, rate_text(row.failure_rate)) for row in activity}
        _show_consumers(found, shown, has_topics=topic is None)


def _consumers_of(client: Client, topic: str) -> list[ConsumerResponse]:
    found = page = client.consumers(topic, count=PAGE, fresh=True)
    while len(page) == PAGE:
        page = client.consumers(topic, after=page[-1].consumer, count=PAGE, fresh=True)
        found = found + page
    return found


def _show_consumers(
    found: list[ConsumerResponse], shown: dict[tuple[str, str], tuple[str, str]], *, has_topics: bool
) -> None:
    rows = [
        (
            *[each.topic] * has_topics,
            each.consumer,
            each.lag_count,
            each.in_flight,
            each.returned,
            "yes" if each.paused else each.pause and f"until {each.pause.until}",
            *shown.get((each.topic, each.consumer), (None, None)),
        )
        for each in found
    ]
    columns = (*["topic"] * has_topics, "consumer", "lag", "in flight", "retrying", "paused", "status", "failed/s")
    table(columns, rows, shorten=("topic", "consumer"))


@app.command("show")
@with_connection
def show_consumer(
    topic: Topic, consumer: OptionalConsumer = None, *, as_json: AsJson = False, connection: Connection
) -> None:
    """Show a consumer's status, settings, lag and last errors, and how long its jobs wait and run.

    Examples:
        falconq consumer show orders billing
    """
    from msgspec import to_builtins

    from falconq_cluster.cli.cluster.activity import activity_of, rate_text, timings_of
    from falconq_cluster.client.calls import consumers
    from falconq_cluster.client.calls.building import as_dictionary

    with connection.client() as client:
        consumer = consumer_of(client, topic, consumer)
        found = client.ask(as_dictionary(consumers.consumer(topic, consumer)))
        positions = client.position(topic, consumer)
        now = next(iter(activity_of(client, topic, consumer)), None)
        timings = None if now is None else timings_of(client, topic, consumer)
    if as_json:
        status = now and {"status": now.status, "needsAttention": now.needs_attention, "failureRate": now.failure_rate}
        found["position"] = to_builtins(positions)
        print_json(found | (status or {}) | ({"timings": to_builtins(timings)} if timings else {}))
        return
    errors, first = found.pop("lastErrors", []), {"topic": topic, "consumer": consumer}
    if now is not None:
        first["status"] = now.status_text + (", needs attention" if now.needs_attention else "")
        if now.waiting_for_room and now.waiting_for_room.detail:
            first["refusal"] = now.waiting_for_room.detail
    if "failed" in found:
        recent = f", {rate_text(now.failure_rate)}/s over the last 30 s" if now and now.failure_rate else ""
        first["failed"] = f"{found.pop('failed')} in all{recent}"
    if timings is not None:
        first |= {"wait time": timings.wait.text, "run time": timings.run.text}
    fields(first | {"retrying" if name == "returned" else name: value for name, value in found.items()})
    echo("")
    _print_positions(positions)
    if errors:
        echo("")
        rows = [(each["at"], each["error"], each.get("jobId")) for each in errors]
        table(("last reported", "error", "last job"), rows)


def _print_positions(positions: Sequence[Position]) -> None:
    """Prints a row for each partition, with the offsets of its priorities that have unfinished messages."""
    rows = [
        (each.partition, each.offset, each.next_offset, sum(each.lag.values()), _by_level(each)) for each in positions
    ]
    table(("partition", "position", "end", "lag", "position by priority"), rows)


def _by_level(position: Position) -> str | None:
    behind = (f"{level} {offset}" for level, offset in position.offsets.items() if offset < position.next_offset)
    return ", ".join(behind) or None


@app.command("keys")
@with_connection
def list_keys(
    topic: Topic,
    consumer: OptionalConsumer = None,
    *,
    count: Annotated[int, typer.Option("--max", min=1, max=50, help="The number of keys to list.")] = 20,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """List the keys with the largest backlog, for an ordered consumer or a fair topic.

    Examples:
        falconq consumer keys orders billing
    """
    with connection.client() as client:
        consumer = consumer_of(client, topic, consumer)
        found = client.keys(topic, consumer, count=count, fresh=True)
    if as_json or not found.by_key:
        text = f"consumer {topic}/{consumer} does not sort messages by key; set fairness=key on the topic"
        show(found, as_json=as_json, text=text)
        return
    has_own_limits = any(each.max_in_flight or each.rate for each in found.keys)
    rows = [
        (
            each.partition_key,
            each.partition,
            each.waiting,
            each.retrying,
            each.postponed,
            each.in_flight,
            *[each.max_in_flight, each.rate and format_rate(each.rate)] * has_own_limits,
            each.waits_for,
        )
        for each in found.keys
    ]
    counts = ("waiting", "retrying", "postponed", "in flight")
    table(
        ("key", "partition", *counts, *["own limit", "own rate"] * has_own_limits, "waits for"), rows, shorten=("key",)
    )
    if found.pauses:
        echo("")
        pauses = [(each.partition_key, each.until, each.reason) for each in found.pauses]
        table(("paused key", "until", "reason"), pauses, shorten=("paused key", "reason"))
    if found.unsorted:
        warn(f"the list leaves out {counted(found.unsorted, 'message')} that the consumer has yet to sort by key")


@app.command("set")
@with_connection
def set_consumer(
    topic: Topic,
    consumer: OptionalConsumer = None,
    settings: Settings = None,
    *,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Create a consumer, or change some of its settings.

    A queue with one consumer needs no name for it. 'falconq consumer show' lists all settings. Durations take units,
    such as 30s or 7d. A consumer never expires unless you give it an expireAfterMs.

    Examples:
        falconq consumer set orders rate=100/min ratePerKey=5/s,burst=10
        falconq consumer set chunks rate=20/s batchSize=64
        falconq consumer set orders billing leaseMs=2m ordering=key
    """
    from falconq_cluster.client.calls import consumers

    if consumer is not None and "=" in consumer:
        settings = [consumer, *(settings or [])]
        consumer = None
    with connection.client() as client:
        given = settings_of_arguments(settings or [])
        call = consumers.put_consumer(topic, consumer_to_set(client, topic, consumer), given)
        (found, verb), unchanged = client.ask(with_outcome(with_verb(call)))
    show_outcome(Outcome(found, unchanged), as_json=as_json, text=f"{verb} consumer {topic}/{found.consumer}")


@app.command("delete")
@with_connection
def delete_consumer(
    topic: Topic,
    consumer: OptionalConsumer = None,
    *,
    yes: Yes = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Delete a consumer and its position.

    Examples:
        falconq consumer delete orders billing --yes
    """
    require_name(consumer, "consumer", yes=yes)
    with connection.client() as client:
        consumer = consumer_of(client, topic, consumer)
        if not yes:
            jobs = counted(_skipped_count(client, topic, consumer, "latest"), "unfinished job")
            confirm(f"Delete consumer {topic}/{consumer}, which has {jobs}?", yes=False)
        client.delete_consumer(topic, consumer)
    show({"deleted": consumer}, as_json=as_json, text=f"deleted consumer {topic}/{consumer}")


@app.command()
@with_connection
def seek(
    topic: Topic,
    consumer: OptionalConsumer = None,
    to: Annotated[str | None, typer.Argument(metavar="POSITION", help=f"One of {POSITIONS}. It is required.")] = None,
    *,
    partition: Annotated[int | None, typer.Option(min=0, help="Move only this partition, to an offset.")] = None,
    yes: Yes = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Move a consumer to another position, and end its leases.

    The POSITION can also be an offset of the topic's stream, as 'replay --position-file' saves it. On a terminal, the
    command asks before it skips unfinished jobs.

    Examples:
        falconq consumer seek orders billing earliest
        falconq consumer seek orders billing 2026-01-31T12:00:00Z
        falconq consumer seek orders billing offset:17 --partition 2
    """
    from falconq_cluster.client.calls import consumers
    from falconq_cluster.client.calls.topics import removes_finished_jobs

    if to is None:
        consumer, to = None, consumer
    if to is None:
        raise stop(f"pass the POSITION: {POSITIONS}", EXIT_USAGE)
    with connection.client() as client:
        position = parse_reader_position(to)
        if partition is not None:
            position = _offset_in(partition, position)
        consumer = consumer_of(client, topic, consumer)
        if not yes and is_interactive() and (count := _skipped_count(client, topic, consumer, position)):
            jobs = ("" if position == "latest" else "up to ") + counted(count, "unfinished job")
            is_final = removes_finished_jobs(client.topic(topic))
            fate = " The queue deletes those that no other consumer needs." if is_final else ""
            confirm(f"Consumer {topic}/{consumer} would skip {jobs}.{fate} Go on?", yes=False)
        outcome = client.ask(with_outcome(consumers.seek(topic, consumer, position)))
    text = f"moved consumer {topic}/{consumer}; its lag is {counted(outcome.result.lag_count, 'message')}"
    show_outcome(outcome, as_json=as_json, text=text)
    for move in () if as_json else outcome.result.moves:
        if move.before != move.after:
            echo(f"    partition {move.partition}: offset {move.before} -> {move.after}", err=True)


def _offset_in(partition: int, position: str | Mapping[str, Any]) -> dict[str, Any]:
    if isinstance(position, str) or "offset" not in position:
        raise stop("with --partition, the POSITION must be an offset, such as offset:17", EXIT_USAGE)
    return {"offsets": {str(partition): position["offset"]}}


def _skipped_count(client: Client, topic: str, consumer: str, position: str | Mapping[str, Any]) -> int:
    from falconq_cluster.client.calls import consumers

    return int(dry_run(client, consumers.seek(topic, consumer, position))["wouldSkip"])


OnlyKey = Annotated[
    str | None, typer.Option("--key", "--partition-key", metavar="KEY", help="Only the messages of this partition key.")
]


@app.command()
@with_connection
def pause(
    topic: Topic,
    consumer: OptionalConsumer = None,
    *,
    key: OnlyKey = None,
    duration: Annotated[
        str | None, typer.Option("--for", metavar="DURATION", help="End the pause after this time, at most a year.")
    ] = None,
    reason: Annotated[str | None, typer.Option(metavar="TEXT", help="Why; lookups show it.")] = None,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Stop delivering messages to a consumer, or those of one key.

    A pause that ends later stays in force. To shorten it, resume first. Without a CONSUMER, a topic that has none yet
    gets a paused consumer named default, so that its first worker waits.

    Examples:
        falconq consumer pause orders billing
        falconq consumer pause orders billing --key acme --for 1h --reason "their API is down"
    """
    from falconq_cluster.client.calls import consumers

    if duration is None and (key is not None or reason):
        raise stop("--key and --reason need --for, such as --for 1h", EXIT_USAGE)
    try:
        for_ms = None if duration is None else parse_duration_ms(duration)
    except ValueError as error:
        raise stop(f"--for: {error}", EXIT_USAGE) from None
    if duration is not None and (duration.strip().isdigit() or not 0 < (for_ms or 0) <= DELAY_MS_MAX):
        raise stop("--for needs a time with its unit, of at most a year, such as 30s or 1h", EXIT_USAGE)
    with connection.client() as client:
        consumer = consumer_to_set(client, topic, consumer)
        call = consumers.pause(topic, consumer, partition_key=key, for_ms=for_ms, reason=reason)
        outcome = client.ask(with_outcome(call))
    text = f"paused {_paused_name(topic, consumer, key)}" + (f" for at least {duration}" if duration else "")
    show_outcome(outcome, as_json=as_json, text=text)


def _paused_name(topic: str, consumer: str, key: str | None) -> str:
    return f"{'' if key is None else f'key {key!r} of '}consumer {topic}/{consumer}"


@app.command()
@with_connection
def resume(
    topic: Topic,
    consumer: OptionalConsumer = None,
    *,
    key: OnlyKey = None,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Deliver messages to a paused consumer again, or those of a paused key.

    With --key, it fails if that key is not paused. Without --key, paused keys stay paused. A job that a handler has
    postponed keeps its own delay, which `falconq job retry` ends.

    Examples:
        falconq consumer resume orders billing
    """
    from falconq_cluster.client.calls import consumers

    with connection.client() as client:
        consumer = consumer_of(client, topic, consumer)
        outcome = client.ask(with_outcome(consumers.resume(topic, consumer, partition_key=key)))
        if key is not None and outcome.unchanged is not None:
            hint = _similar_paused_key(client, topic, consumer, key)
            raise stop(f"{_paused_name(topic, consumer, key)} has no pause of its own{hint}", EXIT_REFUSED)
    show_outcome(outcome, as_json=as_json, text=f"resumed {_paused_name(topic, consumer, key)}")


def _similar_paused_key(client: Client, topic: str, consumer: str, key: str) -> str:
    from falconq_cluster.client.errors import Forbidden
    from falconq_cluster.server.machine.views.keys import KEYS_SHOWN_MAX

    try:
        found = client.keys(topic, consumer, count=KEYS_SHOWN_MAX, fresh=True)
    except Forbidden:
        return ""
    paused = [each.partition_key or "" for each in found.pauses]
    return "".join(f"; did you mean {each!r}?" for each in get_close_matches(key, paused, n=1))


@app.command()
@with_connection
def workers(
    topic: Topic, consumer: OptionalConsumer = None, *, as_json: AsJson = False, connection: Connection
) -> None:
    """List a consumer's workers, each with its host, its process and its oldest job.

    Examples:
        falconq consumer workers orders billing
    """
    with connection.client() as client:
        consumer = consumer_of(client, topic, consumer)
        found = client.workers(topic, consumer)
    if as_json:
        print_json(found)
        return
    rows = [
        (
            each.host or each.id,
            each.pid,
            each.name,
            age_text(each.last_seen_ms),
            each.running,
            each.oldest_job and each.oldest_job.id,
            each.oldest_job and age_text(each.oldest_job.running_ms),
        )
        for each in found
    ]
    table(("host", "pid", "name", "silent for", "jobs", "oldest job", "running for"), rows, shorten=("host", "name"))
