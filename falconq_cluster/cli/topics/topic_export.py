"""`falconq topic export` writes a topic to the files that `falconq apply` and `falconq publish --batch` read.

It only reads, so leases, retries, rates and pauses neither delay it nor are changed by it.
"""

import heapq
import json
import re
import shutil
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from tempfile import TemporaryFile
from typing import TYPE_CHECKING, Annotated, Any, Protocol

import msgspec
import typer

from falconq_cluster.cli.messages.stored_messages import stored_messages
from falconq_cluster.cli.shell.connection import Connection, Topic, with_connection
from falconq_cluster.cli.shell.options import AsJson
from falconq_cluster.cli.shell.output import EXIT_USAGE, counted, show, stop, warn
from falconq_cluster.cli.topics.key_limits import all_limits
from falconq_cluster.common.errors import EXIT_DISK

if TYPE_CHECKING:
    from falconq_cluster.cli.topics.exported_flows import ExportedFlows, WaitingJob
    from falconq_cluster.client import Client, JobInfo, Message
    from falconq_cluster.client.answers import Topic as TopicResponse

PAGE = 500
SHOWN_FLOWS_MAX = 5
FLOWS_FILE, FINAL_FILE, QUESTIONS_FILE = "flows.jsonl", "final.jsonl", "questions.jsonl"
LIMITS_FILE = "limits.json"
UNSETTLED = ("ready", "leased", "delayed")
UNFINISHED = ("waiting", "delayed", "running", "retrying")
"""A dead message whose job has one of these statuses was retried."""
WAITING = ("waiting", "delayed")
_ESCAPES = re.compile(r"\\u[dD][89abAB]..\\u....|\\.")


class _Entry(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """A line for `publish --batch`."""

    message: msgspec.Raw
    priority: str
    partition: int | None = msgspec.field(name="partitionID", default=None)
    partition_key: str | None = None
    headers: dict[str, str] | None = None
    due_at: str | None = None
    unique_key: str | None = None
    keep_outcome_ms: int | None = None
    on_failure: str | None = None


class _Delayed(_Entry, frozen=True, kw_only=True):
    id: str
    awaits: str | None = None


class _DelayedPage(msgspec.Struct, frozen=True):
    messages: list[_Delayed]
    next: str | None


class _Page(Protocol):
    @property
    def next(self) -> str | None: ...


@with_connection
def export_topic(
    topic: Topic,
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="A new directory for the files.")],
    *,
    unsettled_by: Annotated[
        list[str] | None,
        typer.Option(metavar="CONSUMER", help="Only messages that this consumer has not settled. Can be repeated."),
    ] = None,
    as_json: AsJson = False,
    connection: Connection,
) -> None:
    """Write a topic's settings and messages to files, without changing it.

    DIR gets topic.json for 'falconq apply', and messages.jsonl and delayed.jsonl for 'falconq publish --batch'.
    A step that is published again is outside its flow, so flows.jsonl lists the flows to restart. Final jobs that
    still wait for their steps are set aside in final.jsonl, and open or answered questions in questions.jsonl.
    Keys' own limits go to limits.json, for 'falconq limit import'.

    Examples:
        falconq topic export orders exported --unsettled-by billing
    """
    from falconq_cluster.cli.topics.exported_flows import ExportedFlows

    with connection.client() as client:
        found, flows = client.topic(topic), ExportedFlows(client)
        for consumer in unsettled_by or ():
            client.consumer(topic, consumer)  # A mistyped name must fail even if there are no messages.
        try:
            directory.mkdir(mode=0o700, parents=True)
        except OSError as error:
            raise stop(f"{directory} can't be created: {error.strerror}; name a new directory", EXIT_USAGE) from error
        try:
            (directory / "topic.json").write_bytes(_for_yaml({"topics": {topic: _settings(client, found)}}))
            _write_limits(client, found, directory / LIMITS_FILE)
            count, delayed_count = _write_messages(client, found, unsettled_by or (), flows, directory)
            _report_flows(flows, directory)
            _report_set_aside(directory)
        except BaseException as error:
            shutil.rmtree(directory, ignore_errors=True)  # A partial export must not be mistaken for a complete one.
            if isinstance(error, OSError) and not isinstance(error, ConnectionError | TimeoutError):
                raise stop(f"{directory} could not be written: {error}", EXIT_DISK) from error
            raise
    text = f"exported {counted(count, 'message')} and {counted(delayed_count, 'delayed message')} to {directory}"
    show({"messages": count, "delayed": delayed_count}, as_json=as_json, text=text)


def _write_limits(client: Client, topic: TopicResponse, file: Path) -> None:
    """Writes the keys' own limits, which are the application's data, and so have no place in a topic file."""
    if topic.key_limit_count and (limits := list(all_limits(client, topic.name))):
        file.write_bytes(msgspec.json.encode(limits))
        what = f"the limits of {counted(len(limits), 'key')}"
        warn(f"'falconq apply' will not restore {what}; run 'falconq limit import {topic.name} {file}' after it")


def _report_flows(flows: ExportedFlows, directory: Path) -> None:
    if not flows.broken:
        return
    (directory / FLOWS_FILE).write_bytes(b"".join(map(_line, flows.broken)))
    warn(
        f"the export has unfinished steps of {counted(len(flows.broken), 'flow')}; once published again, they are "
        "ordinary jobs, for which no flow or final job waits"
    )
    for first in islice(flows.broken, SHOWN_FLOWS_MAX):
        warn(f"if you restore from this export, restart the flow of job {first.id} in topic {first.topic}")
    warn(f"{directory / FLOWS_FILE} lists all flows to restart")


def _report_set_aside(directory: Path) -> None:
    if (file := directory / FINAL_FILE).exists():
        warn(f"waiting final jobs are only in {file}, because they would run without their steps")
    if (file := directory / QUESTIONS_FILE).exists():
        warn(f"open and answered questions are only in {file}, because they would run as if they had timed out")


def _set_aside(file: Path, entry: _Entry) -> None:
    with file.open("ab") as lines:
        lines.write(_line(entry))


def _settings(client: Client, topic: TopicResponse) -> dict[str, Any]:
    """Returns the topic as `falconq apply` takes it, and warns of what such a file can't express."""
    from falconq_cluster.server.gateway.parsing.consumer_settings import ConsumerBody
    from falconq_cluster.server.gateway.parsing.schedule_settings import ScheduleBody
    from falconq_cluster.server.machine.commands.deliver import SQS_CONSUMER

    def declared(item: msgspec.Struct, body: type[msgspec.Struct]) -> dict[str, Any]:
        fields = dict(zip(item.__struct_encode_fields__, msgspec.structs.astuple(item), strict=True))
        return {name: fields[name] for name in body.__struct_encode_fields__ if fields.get(name) is not None}

    consumers: dict[str, Any] = {}
    schedules: dict[str, Any] = {}
    while page := client.consumers(topic.name, after=max(consumers, default=None), fresh=True):
        for consumer in page:
            # Any other start position could skip the republished messages, which get new offsets and times.
            consumers[consumer.consumer] = declared(consumer, ConsumerBody) | {"start": "earliest"}
            if consumer.paused:
                warn(f"consumer {consumer.consumer} is paused, but 'falconq apply' will not pause it")
    while listed := client.schedules(topic.name, after=max(schedules, default=None), fresh=True):
        for schedule in listed:
            schedules[schedule.schedule] = declared(schedule, ScheduleBody) | {"message": _on_one_line(schedule.raw)}
            if schedule.paused:
                warn(f"schedule {schedule.schedule} is paused, but 'falconq apply' will not pause it")
    if topic.sqs_queue is not None:
        consumers.pop(SQS_CONSUMER, None)
        warn(f"the files lack the attributes of the SQS queue; 'falconq topic show {topic.name}' shows them")
    return topic.settings | {"consumers": consumers, "schedules": schedules}


def _for_yaml(document: dict[str, Any]) -> bytes:
    """Returns the document as JSON that a YAML parser reads with the same meaning.

    YAML has no surrogate pairs, and refuses or folds some characters.
    """
    from falconq_cluster.client.declarations.yaml_documents import json_as_yaml

    text = msgspec.json.format(msgspec.json.encode(document)).decode()
    text = _ESCAPES.sub(lambda found: json.loads(f'"{found[0]}"') if found[0][2:] else found[0], text)
    return json_as_yaml(text).encode() + b"\n"


def _write_messages(
    client: Client, topic: TopicResponse, consumers: Sequence[str], flows: ExportedFlows, directory: Path
) -> tuple[int, int]:
    """Returns the numbers of due and of delayed messages. A message that becomes due meanwhile is written only once."""
    from falconq_cluster.server.machine.format.records import ANSWER

    count, later_count, delayed_ids = 0, 0, set()
    # Any consumer's list has the keep times and flows of the jobs in it.
    listers = consumers or [each.consumer for each in client.consumers(topic.name)[:1] if topic.outcome_bytes]
    overdue: list[tuple[datetime, int]] = []  # These are due times, with the positions of their lines in the spool.
    with (
        TemporaryFile() as spool,
        (directory / "messages.jsonl").open("wb") as due,
        (directory / "delayed.jsonl").open("wb") as later,
    ):
        listed = _listed(client, topic.name, listers, "delayed") if topic.outcome_bytes else {}
        for delayed in _delayed(client, topic.name):
            delayed_ids.add(delayed.id)
            job = listed.get(delayed.id) or _kept(client, topic, delayed.id)
            entry = _entry(client, topic.name, delayed, bytes(delayed.message), flows.add(job) if job else None)
            if delayed.awaits in ("steps", "answer"):
                _set_aside(directory / (FINAL_FILE if delayed.awaits == "steps" else QUESTIONS_FILE), entry)
                continue
            # A delayed message may be overdue, because time stands still on a node that was restored with --standalone
            # and is only read.
            # A job behind a flow has no due time, and no such flow exists where it is published again.
            due_at = datetime.fromisoformat(delayed.due_at) if delayed.due_at else datetime.now(UTC)
            if due_at <= datetime.now(UTC):
                overdue.append((due_at, spool.tell()))
                spool.write(_line(entry))
            else:
                later.write(_line(msgspec.structs.replace(entry, due_at=delayed.due_at)))
                later_count += 1
        # Merging by time keeps the order of a key whose partition changed when partitions were added.
        numbers = range(topic.settings["partitions"])
        partitions = [stored_messages(client, topic.name, number, page_count=PAGE) for number in numbers]
        listed = _listed(client, topic.name, listers, "waiting")
        retries = set[str]()
        for message in heapq.merge(*partitions, key=lambda each: each.timestamp):
            if message.id in delayed_ids or message.id in retries:
                continue
            if message.id in listed or not consumers:
                job = listed.get(message.id) or _kept(client, topic, message.id)
            elif (job := _unsettled(client, topic.name, message.id, consumers)) is None:
                continue
            elif job.current_id not in (None, message.id):
                retries.add(job.current_id)  # The message stands for its retry, which a replay may show too.
            entry = _entry(client, topic.name, message, message.raw, flows.add(job) if job else None)
            if ANSWER in (entry.headers or {}):  # A publish drops this header.
                _set_aside(directory / QUESTIONS_FILE, entry)
            else:
                due.write(_line(entry))
                count += 1
        for _, position in sorted(overdue):  # They follow the stored messages, as they would have in the cluster.
            spool.seek(position)
            due.write(spool.readline())
    return count + len(overdue), later_count


def _pages[Page: _Page](client: Client, kind: type[Page], *parts: str, **query: str) -> Iterator[Page]:
    """Yields the pages of a list below /v1/topics."""
    from falconq_cluster.client.calls.building import path
    from falconq_cluster.client.connections.exchange import Call

    after = None
    while True:
        target = path("v1", "topics", *parts, **query, max=PAGE, after=after)
        page = client.ask(Call("GET", target, lambda reply: msgspec.json.decode(reply.body, type=kind)))
        yield page
        if (after := page.next) is None:
            return


def _delayed(client: Client, topic: str) -> Iterator[_Delayed]:
    for page in _pages(client, _DelayedPage, topic, "delayed-messages"):
        yield from page.messages


def _listed(client: Client, topic: str, consumers: Sequence[str], status: str) -> dict[str, WaitingJob]:
    """Returns the jobs with this status for one of the consumers, by id. These need no lookup."""
    from falconq_cluster.cli.topics.exported_flows import WaitingJobs

    lists = (_pages(client, WaitingJobs, topic, "consumers", each, "jobs", status=status) for each in consumers)
    return {job.id: job for pages in lists for page in pages for job in page.jobs}


def _look_up(client: Client, topic: str, message_id: str, unsettled_by: str | None = None) -> JobInfo | None:
    """Returns None if the message has expired, retention has just removed it, or that consumer has settled it."""
    from falconq_cluster.client import JobInfo
    from falconq_cluster.client.calls.building import path
    from falconq_cluster.client.connections.exchange import Call
    from falconq_cluster.client.errors import MessageNotFound

    target = path("v1", "topics", topic, "messages", message_id, consumer=unsettled_by)
    try:
        body = client.ask(Call("GET", target, lambda reply: reply.body))
    except MessageNotFound:
        return None
    job = msgspec.json.decode(body, type=JobInfo)
    if unsettled_by is None or job.status in UNFINISHED:
        return job
    fields = msgspec.json.decode(body, type=dict[str, msgspec.Raw])
    return job if msgspec.json.decode(fields["state"]) in UNSETTLED else None


def _kept(client: Client, topic: TopicResponse, message_id: str) -> JobInfo | None:
    """Looks the job up, unless the topic stores no outcomes, so that no job has a flow or `keepOutcomeMs`."""
    return _look_up(client, topic.name, message_id) if topic.outcome_bytes else None


def _unsettled(client: Client, topic: str, message_id: str, consumers: Sequence[str]) -> JobInfo | None:
    """Returns the job if one of the consumers still has to do it."""
    jobs = (_look_up(client, topic, message_id, each) for each in consumers)
    return next((job for job in jobs if job and not job.cancel_requested), None)


def _held_key(client: Client, topic: str, found: Message | _Delayed) -> str | None:
    """Returns the job's unique key, or None unless it is that key's latest job and still awaits its first try.

    Exporting the key for any other job could merge two jobs when they are published again.
    """
    from falconq_cluster.client.errors import AmbiguousKey, MessageNotFound
    from falconq_cluster.server.machine.format.records import UNIQUE_KEY

    if not (key := (found.headers or {}).get(UNIQUE_KEY)):
        return None
    try:
        latest = client.unique_job(topic, key, partition_key=found.partition_key)
    except AmbiguousKey, MessageNotFound:
        return None
    is_untouched = all(each.status in WAITING and not each.tries for each in (latest, *latest.consumers))
    return key if latest.id == found.id and is_untouched else None


def _entry(client: Client, topic: str, found: Message | _Delayed, raw: bytes, keep_ms: int | None) -> _Entry:
    from falconq_cluster.server.machine.format.records import ON_FAILURE

    return _Entry(
        _on_one_line(raw),
        found.priority,
        found.partition if found.partition_key is None else None,
        found.partition_key,
        found.headers,
        unique_key=_held_key(client, topic, found),
        keep_outcome_ms=keep_ms,
        on_failure=(found.headers or {}).get(ON_FAILURE),
    )


def _line(entry: msgspec.Struct) -> bytes:
    return msgspec.json.encode(entry) + b"\n"


def _on_one_line(raw: bytes) -> msgspec.Raw:
    """Replaces line breaks by spaces, which is safe because JSON has them only between its tokens."""
    return msgspec.Raw(raw.replace(b"\r", b" ").replace(b"\n", b" "))
