"""`falconq schedule` manages schedules, which publish a message at recurring times."""

from datetime import timedelta
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from falconq_cluster.cli.messages.message_input import read_argument
from falconq_cluster.cli.messages.publish import headers_of, priority_of
from falconq_cluster.cli.shell.connection import Connection, OptionalTopic, Topic, with_connection
from falconq_cluster.cli.shell.help import App
from falconq_cluster.cli.shell.only_names import require_name, schedule_of
from falconq_cluster.cli.shell.options import AsJson, Yes, duration_option, to_ms
from falconq_cluster.cli.shell.output import confirm, print_json, show
from falconq_cluster.cli.shell.responses import Outcome, as_stored, show_outcome, with_outcome, with_verb
from falconq_cluster.cli.shell.tables import fields, table
from falconq_cluster.cli.topics.topics import of_topics

if TYPE_CHECKING:
    from falconq_cluster.client import Client, Schedule

app = App(help="List, create, run, pause and delete schedules.")

Name = Annotated[str, typer.Argument(metavar="SCHEDULE", help="Name of the schedule.")]
OptionalName = Annotated[
    str | None, typer.Argument(metavar="SCHEDULE", help="Name of the schedule, if the topic has several.")
]


@app.command("list")
@with_connection
def list_schedules(topic: OptionalTopic = None, *, as_json: AsJson = False, connection: Connection) -> None:
    """List the schedules of a topic, or of all topics, with their last and next runs.

    Examples:
        falconq schedule list
        falconq schedule list reports
    """
    with (
        connection.client() as client,
        of_topics(connection, client, topic, _schedules_of, lambda each: each.schedule_count) as found,
    ):
        if as_json:
            print_json([as_stored(each) for each in found])
            return
        columns = ("topic", "schedule", "runs", "next run", "last run", "refused")
        rows = [
            (each.topic, each.schedule, _timing(each), _next_run(each), _last_run(each), each.runs["refused"])
            for each in found
        ]
        first = 0 if topic is None else 1
        table(columns[first:], [row[first:] for row in rows], shorten=("topic", "schedule", "runs"))


def _schedules_of(client: Client, topic: str) -> list[Schedule]:
    from falconq_cluster.client.calls.schedule_sets import schedules_of

    return list(schedules_of(client.ask, topic))


def _timing(schedule: Schedule) -> str:
    if schedule.every_ms is None:
        return f"{schedule.cron} ({schedule.time_zone})"
    return f"every {timedelta(milliseconds=schedule.every_ms)}"


def _next_run(schedule: Schedule) -> str:
    return "paused" if schedule.paused else schedule.next_run_at or "never"


def _last_run(schedule: Schedule) -> str:
    run = schedule.last_run
    return "never" if run is None else f"{run.at} {run.outcome} {run.id or run.error or ''}".rstrip()


@app.command("show")
@with_connection
def show_schedule(topic: Topic, name: OptionalName = None, *, as_json: AsJson = False, connection: Connection) -> None:
    """Show a schedule's settings, message and runs.

    Examples:
        falconq schedule show reports nightly
    """
    with connection.client() as client:
        name = schedule_of(client, topic, name)
        found = as_stored(client.schedule(topic, name))
    if as_json:
        print_json(found)
        return
    given = dict(zip(found.__struct_encode_fields__, msgspec.structs.astuple(found), strict=True))
    fields({field: value for field, value in given.items() if value not in (None, [])} | {"lastRun": _last_run(found)})


@app.command("set")
@with_connection
def set_schedule(
    topic: Topic,
    name: Name,
    message: Annotated[str, typer.Argument(metavar="MESSAGE", help="A JSON value, or any other text.")],
    *,
    cron: Annotated[str | None, typer.Option(metavar="EXPRESSION", help="When it runs, such as '30 2 * * *'.")] = None,
    time_zone: Annotated[str | None, typer.Option(metavar="ZONE", help="Time zone of --cron, by default UTC.")] = None,
    every_s: Annotated[float | None, duration_option("--every", "Interval, instead of --cron.", least=1)] = None,
    skip_missed: Annotated[bool, typer.Option("--skip-missed", help="Don't make up for an outage.")] = False,
    skip_if_unsettled: Annotated[
        bool, typer.Option("--skip-if-unsettled", help="Skip a run while the previous message is unsettled.")
    ] = False,
    priority: Annotated[str | None, typer.Option(metavar="LEVEL", help="Priority, by name or number.")] = None,
    key: Annotated[
        str | None, typer.Option("--key", "--partition-key", metavar="KEY", help="Key of the messages.")
    ] = None,
    header: Annotated[
        list[str] | None, typer.Option(metavar="NAME=VALUE", help="A header of the messages. Can be repeated.")
    ] = None,
    ttl_s: Annotated[float | None, duration_option("--ttl", "Time to live of each message.", least=0.001)] = None,
    keep_outcome_s: Annotated[
        float | None, duration_option("--keep-outcome", "Keep each run's outcome for this long after its end.")
    ] = None,
    on_failure: Annotated[
        str | None, typer.Option(metavar="TOPIC", help="Publish a copy there if the job or its flow finally fails.")
    ] = None,
    is_text: Annotated[bool, typer.Option("--text", help="Take the message as text, even if it is JSON.")] = False,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Create a schedule, or replace all its settings.

    Examples:
        falconq schedule set reports nightly '{"job": "report"}' --cron '30 2 * * *' --time-zone Europe/Berlin
        falconq schedule set reports sync start --every 5m --skip-if-unsettled
    """
    from falconq_cluster.client.calls.schedules import put_schedule

    with connection.client() as client:
        call = put_schedule(
            topic,
            name,
            read_argument(message, is_text=is_text),
            cron=cron,
            time_zone=time_zone,
            every_ms=to_ms(every_s),
            missed="skip" if skip_missed else "once",
            skip_if_unsettled=skip_if_unsettled,
            priority=priority_of(client, topic, priority),
            partition_key=key,
            headers=headers_of(header or []),
            ttl_ms=to_ms(ttl_s),
            keep_outcome_ms=to_ms(keep_outcome_s),
            on_failure=on_failure,
        )
        found, verb = client.ask(with_verb(call))
    show(as_stored(found), as_json=as_json, text=f"{verb} schedule {topic}/{name}; next run: {_next_run(found)}")


@app.command()
@with_connection
def run(topic: Topic, name: OptionalName = None, *, as_json: AsJson = False, connection: Connection) -> None:
    """Publish a schedule's message now. Its next run stays as it is.

    Examples:
        falconq schedule run reports nightly
    """
    with connection.client() as client:
        name = schedule_of(client, topic, name)
        found = client.run_schedule(topic, name)
    show(as_stored(found), as_json=as_json, text=f"ran schedule {topic}/{name}: {_last_run(found)}")


@app.command()
@with_connection
def pause(topic: Topic, name: OptionalName = None, *, as_json: AsJson = False, connection: Connection) -> None:
    """Stop a schedule's runs.

    Examples:
        falconq schedule pause reports nightly
    """
    from falconq_cluster.client.calls.schedules import pause_schedule

    with connection.client() as client:
        name = schedule_of(client, topic, name)
        found, unchanged = client.ask(with_outcome(pause_schedule(topic, name)))
    show_outcome(Outcome(as_stored(found), unchanged), as_json=as_json, text=f"paused schedule {topic}/{name}")


@app.command()
@with_connection
def resume(topic: Topic, name: OptionalName = None, *, as_json: AsJson = False, connection: Connection) -> None:
    """Let a paused schedule run again.

    Examples:
        falconq schedule resume reports nightly
    """
    from falconq_cluster.client.calls.schedules import resume_schedule

    with connection.client() as client:
        name = schedule_of(client, topic, name)
        found, unchanged = client.ask(with_outcome(resume_schedule(topic, name)))
    text = f"resumed schedule {topic}/{name}; next run: {_next_run(found)}"
    show_outcome(Outcome(as_stored(found), unchanged), as_json=as_json, text=text)


@app.command("delete")
@with_connection
def delete_schedule(
    topic: Topic, name: OptionalName = None, *, yes: Yes = False, as_json: AsJson = False, connection: Connection
) -> None:
    """Delete a schedule. The messages that it has published stay.

    Examples:
        falconq schedule delete reports nightly --yes
    """
    require_name(name, "schedule", yes=yes)
    with connection.client() as client:
        name = schedule_of(client, topic, name)
        confirm(f"Delete schedule {topic}/{name}?", yes=yes)
        client.delete_schedule(topic, name)
    show({"deleted": name}, as_json=as_json, text=f"deleted schedule {topic}/{name}")
