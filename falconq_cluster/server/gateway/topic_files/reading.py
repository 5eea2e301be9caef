"""Validates the documents of a declaration, as far as that does not depend on the state of the cluster."""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count
from typing import Annotated, Any

import msgspec

from falconq_cluster.common.addresses import check_name
from falconq_cluster.common.errors import FalconQError, quoted
from falconq_cluster.common.mappings import as_mapping
from falconq_cluster.common.only_consumer import UNNAMED
from falconq_cluster.common.schedule_sets import SET_HEADER
from falconq_cluster.common.setting_spellings import converted
from falconq_cluster.server.broker.schedules.timing import first_run_ms
from falconq_cluster.server.config.problems import suggestion
from falconq_cluster.server.gateway.declarations import describe
from falconq_cluster.server.gateway.parsing.bodies import read_body
from falconq_cluster.server.gateway.parsing.consumer_settings import ORDERS, ConsumerBody, read_consumer_settings
from falconq_cluster.server.gateway.parsing.schedule_settings import read_schedule
from falconq_cluster.server.gateway.parsing.topic_settings import NAMES, read_settings
from falconq_cluster.server.gateway.topic_files.queues import queue_settings
from falconq_cluster.server.gateway.topic_files.values import (
    NULL,
    Members,
    is_mapping,
    members_of,
    typed_settings,
    typed_value,
)
from falconq_cluster.server.gateway.topic_files.wanted import Document, Wanted, Warn
from falconq_cluster.server.machine.state.sqs_queues import topic_of

DEPTH_MAX = 64
THINGS_MAX = 20_000
"""A declaration has at most this many topics, consumers, schedules and queues."""
SOURCE_LENGTH = msgspec.Meta(max_length=4096)
_SET = "scheduleSet"
_SET_LENGTH_MAX = 200
"""Each schedule of the set gets a copy of its name, so a long one would multiply the size of the response."""
_SECTIONS = ("topics", "queues", _SET)
_PARTS_OF_TOPICS = ("consumer", "consumers", "schedules")
_CONVERTED_OF_SCHEDULES = ("everyMs", "ttlMs", "keepOutcomeMs", "skipIfUnsettled", "partitionID")
_CONSUMER_EXAMPLE = "{start: latest, leaseMs: 1m}"


class DocumentBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """One document of a topic file."""

    content: Annotated[msgspec.Raw, describe("The document, with the keys `topics`, `queues` and `scheduleSet`.")]
    source: Annotated[str, describe("What errors and warnings call it, such as its file's name."), SOURCE_LENGTH] = ""


async def read_documents(bodies: Sequence[DocumentBody], warn: Warn) -> list[Document]:
    """Raises: ValueError, which names the document and the mistake."""
    numbers = count(1)
    documents = []
    for body in bodies:
        try:
            documents.append(await _document(body, numbers, warn))
        except ValueError as error:
            if not body.source:
                raise
            raise ValueError(f"{body.source}: {error}") from error
        await asyncio.sleep(0)
    return documents


async def _document(body: DocumentBody, numbers: Iterator[int], warn: Warn) -> Document:
    """`numbers` counts the things of all documents."""
    sections = _sections(body.content)
    set_name = typed_value(sections.get(_SET, NULL), _SET)
    if _SET in sections and not (isinstance(set_name, str) and 0 < len(set_name) <= _SET_LENGTH_MAX):
        raise ValueError(f"{_SET} must be a name of at most {_SET_LENGTH_MAX} characters, such as the application's")
    found = []
    for wanted in _things(sections, set_name, warn):
        if next(numbers) > THINGS_MAX:
            raise ValueError(
                f"there are over {THINGS_MAX} topics, consumers, schedules and queues; apply them in parts"
            )
        found.append(wanted)
        await asyncio.sleep(0)
    return Document(body.source or "a mapping", found, set_name)


def _sections(content: msgspec.Raw) -> Members:
    sections = members_of(content, "the file", "{topics: {}}") if is_mapping(content) else {}
    if not sections:
        raise ValueError("the file must have the top-level key 'topics', 'queues', or both")
    for key in sections:
        if key not in _SECTIONS:
            hint = suggestion(key, _SECTIONS) or "; use 'topics' and 'queues'"
            raise ValueError(f"{quoted(key)} is not a top-level key{hint}")
    return sections


def _things(sections: Members, set_name: str | None, warn: Warn) -> Iterator[Wanted]:
    queues = members_of(sections.get("queues", NULL), "'queues'", "{uploads: {VisibilityTimeout: 2m}}")
    for name, given in queues.items():
        yield _queue(name, given, warn)
    topics = members_of(sections.get("topics", NULL), "'topics'", "{orders: {partitions: 4}}")
    for name, given in topics.items():
        yield from _topic_with_parts(name, given, set_name)


def _topic_with_parts(topic: str, given: msgspec.Raw, set_name: str | None) -> Iterator[Wanted]:
    what = f"topic {topic}"
    members = members_of(given, what, "{partitions: 4}")
    consumers = members_of(members.pop("consumers", NULL), f"'consumers' of {what}", "{billing: {}}")
    if "consumer" in members:
        consumers[UNNAMED] = members.pop("consumer")
    schedules = members_of(members.pop("schedules", NULL), f"'schedules' of {what}", "{nightly: {…}}")
    yield _validated(Wanted(topic, None, typed_settings(members, what)))
    for name, values in consumers.items():
        wanted = Wanted(topic, name, {})
        settings = typed_settings(members_of(values, wanted.name, _CONSUMER_EXAMPLE), wanted.name)
        yield _validated(replace(wanted, settings=settings))
    for name, values in schedules.items():
        yield _schedule(topic, name, values, set_name)


def _schedule(topic: str, name: str, given: msgspec.Raw, set_name: str | None) -> Wanted:
    what = f"schedule {topic}/{name}"
    members = members_of(given, what, "{cron: '30 2 * * *', message: report}")
    without_message = {field: value for field, value in members.items() if field != "message"}
    settings: dict[str, Any] = members | typed_settings(without_message, what)
    try:
        check_name(name)
        if "workQueue" in settings:
            raise ValueError("'workQueue' is a setting of the topic; move it there")
        if "keepOutcome" in settings:
            raise ValueError("a file names the time; replace 'keepOutcome' with 'keepOutcomeMs'")
        if set_name is not None:
            settings["headers"] = as_mapping(settings.get("headers"), "'headers'") | {SET_HEADER: set_name}
        settings |= converted({field: value for field, value in settings.items() if field in _CONVERTED_OF_SCHEDULES})
        first_run_ms(read_schedule(msgspec.json.encode(settings), depth_max=DEPTH_MAX).timing, 0)
    except (ValueError, FalconQError) as error:
        raise ValueError(f"{what}: {error}") from error
    return Wanted(topic, None, settings, schedule=name)


def _queue(name: str, given: msgspec.Raw, warn: Warn) -> Wanted:
    what = f"queue {name}"
    typed = typed_settings(members_of(given, what, "{VisibilityTimeout: 2m}"), what)
    try:
        settings = queue_settings(name, typed, warn)
    except (ValueError, FalconQError) as error:
        raise ValueError(f"{what}: {error}") from error
    return Wanted(topic_of(name), None, settings, queue=name)


def _validated(typed: Wanted) -> Wanted:
    """Converts the values, and checks everything that does not depend on the state of the cluster."""
    try:
        check_name(typed.topic if typed.consumer in (None, UNNAMED) else typed.consumer)
        settings = converted(typed.settings)
        body = msgspec.json.encode(settings)
        if typed.consumer is None:
            read_settings(body, depth_max=DEPTH_MAX)
        else:
            read_consumer_settings(read_body(body, ConsumerBody, depth_max=DEPTH_MAX, example=_CONSUMER_EXAMPLE))
    except ValueError as error:
        raise ValueError(f"{typed.name}: {error}") from error
    except FalconQError as error:
        reason, name = error.message, str(error.details.get("field"))
        known = ConsumerBody.__struct_encode_fields__ if typed.consumer else (*NAMES, *_PARTS_OF_TOPICS)
        if name in typed.settings and name not in known and (hint := suggestion(name, known)):
            reason = f"{quoted(name)} is not a setting{hint}"
        elif typed.consumer and name == "ordering":
            reason = f"ordering must be one of {', '.join(ORDERS.values())}"
        raise ValueError(f"{typed.name}: {reason}") from error
    return Wanted(typed.topic, typed.consumer, settings)
