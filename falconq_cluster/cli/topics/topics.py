"""`falconq topic` manages topics and their settings."""

import contextlib
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from falconq_cluster.cli.shell.connection import Connection, Topic, with_connection
from falconq_cluster.cli.shell.dry_runs import dry_run, is_interactive
from falconq_cluster.cli.shell.help import App
from falconq_cluster.cli.shell.options import AsJson, ShardName, Yes
from falconq_cluster.cli.shell.output import (
    EXIT_UNAVAILABLE,
    confirm,
    counted,
    echo,
    print_json,
    show,
    stop,
    tell_changes,
    warn,
)
from falconq_cluster.cli.shell.responses import Outcome, show_outcome, with_outcome, with_verb
from falconq_cluster.cli.shell.tables import fields, fill_text, table
from falconq_cluster.cli.topics.topic_export import export_topic
from falconq_cluster.common.setting_spellings import settings_of_arguments

if TYPE_CHECKING:
    from falconq_cluster.client import Client
    from falconq_cluster.client.answers import Topic as TopicResponse


app = App(help="List, create, change and delete topics.")
PAGE = 1_000
WHOLE_LIST_S = 2.0
"""If listing the topics of all shards takes longer than this, the shards that are down are skipped."""
QUEUE_ATTRIBUTES = {
    "leaseMs": "VisibilityTimeout",
    "retry": "VisibilityTimeout",
    "maxDeliveries": "RedrivePolicy",
    "deadLetterTopic": "RedrivePolicy",
}
"""Maps each topic setting that SQS clients ignore to the SQS queue attribute that applies to them instead."""
LIMITS = frozenset({"retention", "overflow", "workQueue"})
"""These settings decide which messages a topic removes."""
HIDDEN_DEFAULTS = {"defaultPriority": "", "workQueue": False, "keepOutcomeMs": 0}
"""A node leaves out these settings while they have these values."""

Settings = Annotated[list[str] | None, typer.Argument(metavar="NAME=VALUE", help="A setting and its new value.")]


@app.command("list")
@with_connection
def list_topics(*, shard: ShardName = None, as_json: AsJson = False, connection: Connection) -> None:
    """List all topics.

    While a shard is down, it lists those of the others, and exits with 69.

    Examples:
        falconq topic list
    """
    with connection.client() as client:
        found, missing = (
            _reachable_topics(client, connection.timeout_s) if shard is None else (_topics_of(client, shard), [])
        )
    if as_json:
        print_json(found)
    else:
        _show_topics(found)
    _stop_if_missing(missing)


@contextlib.contextmanager
def of_topics[T](
    connection: Connection,
    client: Client,
    topic: str | None,
    read: Callable[[Client, str], list[T]],
    count_in: Callable[[TopicResponse], int],
) -> Iterator[list[T]]:
    """Yields what `read` finds in one topic, or in all topics if `topic` is None.

    Of all topics, it reads only those for which `count_in` returns that they have something to find.
    After the caller's block has shown it, this reports the topics and shards that could not be read.
    """
    from falconq_cluster.client.errors import Forbidden, TopicNotFound

    if topic is not None:
        yield read(client, topic)
        return
    topics, missing = _reachable_topics(client, connection.timeout_s)
    found, forbidden_count = [], 0
    for each in filter(count_in, topics):
        try:
            with contextlib.suppress(TopicNotFound):  # It was deleted meanwhile.
                found += read(client, each.name)
        except Forbidden:
            forbidden_count += 1
    yield found
    if forbidden_count:
        warn(f"the list leaves out {counted(forbidden_count, 'topic')} for which the token lacks the role consume")
    _stop_if_missing(missing)


def _stop_if_missing(missing: list[str]) -> None:
    if missing:
        raise stop(f"the topics of {', '.join(missing)} are missing; 'falconq shard list' shows why", EXIT_UNAVAILABLE)


def _reachable_topics(client: Client, timeout_s: float) -> tuple[list[TopicResponse], list[str]]:
    """Returns the topics of the available shards, and the names of the other shards."""
    from falconq_cluster.client.errors import ProblemError

    try:
        return _topics_of(client.within(min(timeout_s, WHOLE_LIST_S)), None), []
    except ProblemError as error:
        if not error.code.is_retryable:
            raise
    shards = [shard for shard in client.shards().shards if shard.state != "splitting"]
    serving = [each.name for each in shards if each.state == "active" and each.status and each.status.leader]
    if len(serving) in (0, len(shards)):
        return _topics_of(client, None), []
    by_name = {each.name: each for name in serving for each in _topics_of(client, name)}
    return [by_name[name] for name in sorted(by_name)], [each.name for each in shards if each.name not in serving]


def _topics_of(client: Client, shard: str | None) -> list[TopicResponse]:
    found = page = client.topics(count=PAGE, fresh=True, shard=shard)
    while len(page) == PAGE:
        page = client.topics(after=page[-1].name, count=PAGE, fresh=True, shard=shard)
        found = found + page
    return found


def _show_topics(found: list[TopicResponse]) -> None:
    usual = ("topic", "partitions", "levels", "messages", "bytes", "outcome bytes", "dead letters")
    rows: list[list[object]] = [
        [
            each.name,
            each.settings["partitions"],
            " ".join(each.settings["levels"]),
            each.stored_count,
            each.stored_bytes,
            each.outcome_bytes,
            each.dead_letter_count,
        ]
        for each in found
    ]
    rare: dict[str, list[object]] = {
        "SQS queue": [_kind_of_queue(each.sqs_queue) for each in found],
        "lost dead letters": [each.lost_dead_letter_count or None for each in found],
        "fill": [fill_text(each.fill) for each in found],
        "overflow": [_dropping(each) for each in found],
        "work queue": ["yes" if each.settings.get("workQueue") else None for each in found],
    }
    shown = {name: cells for name, cells in rare.items() if any(cells)}
    rows = [[*row, *(cells[number] for cells in shown.values())] for number, row in enumerate(rows)]
    table([*usual, *shown], rows, shorten=("topic", "levels"))


def _dropping(topic: TopicResponse) -> str | None:
    """Returns the topic's `overflow` if that removes unfinished messages."""
    overflow: str | None = topic.settings.get("overflow")
    return None if overflow == "reject" else overflow


def _room_of(topic: TopicResponse) -> dict[str, object]:
    """Returns the facts that only some topics have: their fill, lost dead letters, and keys with their own limits."""
    facts = {
        "fill": fill_text(topic.fill),
        "lost dead letters": topic.lost_dead_letter_count,
        "keys with own limits": topic.key_limit_count,
    }
    return {name: value for name, value in facts.items() if value}


def _kind_of_queue(queue: dict[str, Any] | None) -> str | None:
    if queue is None:
        return None
    return ("FIFO" if queue["fifo"] else "standard") + (", dead letters" if queue["isDeadLetterQueue"] else "")


@app.command("show")
@with_connection
def show_topic(topic: Topic, *, as_json: AsJson = False, connection: Connection) -> None:
    """Show a topic's settings, how full it is, and the attributes of its SQS queue.

    Examples:
        falconq topic show orders
    """
    from falconq_cluster.client.calls import sqs_queues

    with connection.client() as client:
        found = client.topic(topic)
        queue = None if found.sqs_queue is None else client.ask(sqs_queues.queue(topic))
    if as_json:
        print_json(msgspec.structs.replace(found, sqs_queue=queue))
    elif queue is None:
        priority = found.settings.get("defaultPriority") or found.settings["levels"][0]
        fields(found.settings | {"defaultPriority": priority} | _room_of(found))
    else:
        _show_queue(found, queue)


def _show_queue(topic: TopicResponse, queue: dict[str, Any]) -> None:
    counts = f"{queue['visible']} visible, {queue['inFlight']} in flight, {queue['delayed']} delayed"
    target = queue["deadLetterQueue"]
    facts = {
        "SQS queue": f"{queue['name']} ({_kind_of_queue(queue)})",
        "messages": counts,
        "dead-letter queue": f"{target}, after {counted(queue['maxReceiveCount'], 'receive')}" if target else "none",
        "dead letters": topic.dead_letter_count,
        **_room_of(topic),
        "dead-letter queue of": " ".join(queue["sources"]) or None,
        **queue["attributes"],
        "tags": queue["tags"] or None,
    }
    fields({name: value for name, value in facts.items() if value is not None})
    echo("", "Settings of the topic:")
    fields({name: value for name, value in topic.settings.items() if name not in QUEUE_ATTRIBUTES})
    echo("", "Settings of the topic that don't apply to SQS clients:")
    fields({name: value for name, value in topic.settings.items() if name in QUEUE_ATTRIBUTES})


@app.command("set")
@with_connection
def set_topic(
    topic: Topic, settings: Settings = None, *, yes: Yes = False, as_json: AsJson = False, connection: Connection
) -> None:
    """Create a topic, or change some of its settings.

    'falconq topic show' lists all settings. Durations and sizes take units, such as 30s, 7d or 10GB. Levels are listed
    from the least to the most urgent. A setting with several parts, such as retention, is replaced as a whole. On a
    terminal, it asks before new limits remove stored messages.

    Examples:
        falconq topic set orders partitions=4 levels=low,normal,high defaultPriority=normal
        falconq topic set orders leaseMs=2m maxDeliveries=5 retention=7d,10GB
        falconq topic set orders workQueue=true keepOutcomeMs=1d
        falconq topic set orders 'retry={"minMs": "1s", "maxMs": "5m"}'
    """
    from falconq_cluster.client.calls import topics
    from falconq_cluster.client.errors import TopicNotFound

    with connection.client() as client:
        given, before = settings_of_arguments(settings or []), {}
        if given and not as_json:
            with contextlib.suppress(TopicNotFound):
                before = client.topic(topic).settings
        if not yes and is_interactive() and given.keys() & LIMITS:
            _confirm_removal(topic, **dry_run(client, topics.put_topic(topic, given))["wouldRemove"])
        found, verb = client.ask(with_verb(topics.put_topic(topic, given)))
    show(found, as_json=as_json, text=f"{verb} topic {found.name}")
    if before:
        tell_changes(HIDDEN_DEFAULTS | before, HIDDEN_DEFAULTS | found.settings)
    for name in given if found.sqs_queue is not None else ():
        if name in QUEUE_ATTRIBUTES:
            warn(f"{name} does not apply to the clients of this SQS queue; they follow its {QUEUE_ATTRIBUTES[name]}")


def _confirm_removal(topic: str, messages: int, unfinished: int) -> None:
    if messages:
        lost = f"{unfinished} of them may be unfinished" if unfinished else "every consumer has finished them"
        confirm(f"This removes up to {counted(messages, 'message')} from topic {topic}; {lost}. Go on?", yes=False)


app.command("export")(export_topic)


@app.command("delete")
@with_connection
def delete_topic(
    topic: Topic,
    *,
    dead_letters: Annotated[bool, typer.Option("--dead-letters", help="Also delete its dead-letter topic.")] = False,
    yes: Yes = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Delete a topic with all its messages, consumers and schedules. Its dead letters stay, unless you say otherwise.

    Examples:
        falconq topic delete orders --yes
        falconq topic delete orders --dead-letters --yes
    """
    with connection.client() as client:
        if not yes:
            found = client.topic(topic)
            messages = counted(found.stored_count + found.delayed_count, "message")
            limits = f", the limits of {counted(found.key_limit_count, 'key')}" if found.key_limit_count else ""
            letters = f", all dead letters in {found.settings['deadLetterTopic']}" if dead_letters else ""
            question = f"Delete topic {topic} with its {messages}{letters}{limits} and all its consumers and schedules?"
            confirm(question, yes=False)
        result = client.delete_topic(topic, dead_letters=dead_letters)
    if result is None:
        show({"deleted": topic}, as_json=as_json, text=f"deleted topic {topic}")
        return
    nouns = {"messages": "message", "consumers": "consumer", "schedules": "schedule", "deadLetters": "dead letter"}
    parts = ", ".join(counted(result.deleted[name], noun) for name, noun in nouns.items() if result.deleted[name])
    text = f"deleted topic {topic} with {parts}" if parts else f"deleted topic {topic}"
    if kept_count := result.kept["deadLetters"]:
        holder = result.kept["deadLetterTopic"]
        text += f"; the topic {holder} keeps {counted(kept_count, 'dead letter')} until you delete or purge it"
    show({"deleted": topic, "with": result.deleted, "kept": result.kept}, as_json=as_json, text=text)


@app.command("delete-outcomes")
@with_connection
def delete_outcomes(topic: Topic, *, yes: Yes = False, as_json: AsJson = False, connection: Connection) -> None:
    """Delete all results of a topic, and the outcomes of its ended jobs, to free their room.

    A consumer's result goes even if another consumer has not finished the job. 'falconq topic list' shows the
    'outcome bytes' that are left.

    Examples:
        falconq topic delete-outcomes exports --yes
    """
    from falconq_cluster.client.calls import topics

    with connection.client() as client:
        what = f"all results of topic {topic}, also of jobs that another consumer has not finished"
        confirm(f"Delete {what}, and the outcomes of its ended jobs?", yes=yes)
        _, unchanged = client.ask(with_outcome(topics.delete_outcomes(topic)))
    show_outcome(
        Outcome({"deleting": topic}, unchanged), as_json=as_json, text=f"deleting the outcomes of topic {topic}"
    )


@app.command("purge")
@with_connection
def purge_topic(
    topic: Topic,
    *,
    delayed: Annotated[bool, typer.Option("--delayed", help="Also delete messages that are not due yet.")] = False,
    yes: Yes = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Delete a topic's messages, for all consumers.

    Delayed messages are kept, and delivered when they are due, unless --delayed is given. Results
    stay until 'falconq topic delete-outcomes'.

    Examples:
        falconq topic purge orders --delayed --yes
    """
    with connection.client() as client:
        if not yes:
            found = client.topic(topic)
            messages = counted(found.stored_count + (found.delayed_count if delayed else 0), "message")
            which = "including" if delayed else "except"
            confirm(f"Delete {messages} of topic {topic}, {which} delayed ones?", yes=False)
        count = client.purge_topic(topic, delayed=delayed)
    show({"count": count}, as_json=as_json, text=f"purged {counted(count, 'message')} from topic {topic}")
