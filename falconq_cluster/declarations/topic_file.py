"""Reads and validates the YAML file of `falconq apply`, or a mapping of the same shape.

Several files, or documents of one file, are each validated and then merged. Settings are validated by the code that a
node uses.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any

import msgspec

from falconq_cluster.client.calls.messages import encode_message, new_message
from falconq_cluster.client.schedule_sets import SET_HEADER
from falconq_cluster.client.values import milliseconds, rfc3339
from falconq_cluster.common.addresses import check_name
from falconq_cluster.common.errors import FalconQError, quoted
from falconq_cluster.common.only_consumer import UNNAMED
from falconq_cluster.common.setting_spellings import converted, priority_among
from falconq_cluster.declarations.queue_declarations import in_order, queue_settings
from falconq_cluster.declarations.yaml_documents import Warn, as_mapping, is_in_message, read_documents
from falconq_cluster.server.broker.schedules.timing import first_run_ms
from falconq_cluster.server.broker.topic_defaults import TopicDefaults
from falconq_cluster.server.config.problems import suggestion
from falconq_cluster.server.gateway.parsing.bodies import read_body
from falconq_cluster.server.gateway.parsing.consumer_settings import ORDERS, ConsumerBody, read_consumer_settings
from falconq_cluster.server.gateway.parsing.schedule_settings import read_schedule
from falconq_cluster.server.gateway.parsing.topic_settings import NAMES, WORK_QUEUE, read_settings
from falconq_cluster.server.machine.state.sqs_queues import topic_of
from falconq_cluster.server.machine.stored_settings import DEAD_SUFFIX
from falconq_cluster.server.sqs.queue_settings import RETENTION

DEPTH_MAX = 64
_SET = "scheduleSet"
_SECTIONS = ("topics", "queues", _SET)
_PARTS_OF_TOPICS = ("consumer", "consumers", "schedules")
_CONVERTED_OF_SCHEDULES = ("everyMs", "ttlMs", "keepOutcomeMs", "skipIfUnsettled", "partitionID")
_CONSUMER_EXAMPLE = "{start: latest, leaseMs: 1m}"


@dataclass(frozen=True, slots=True)
class Wanted:
    """The settings that the file gives to a topic, to one of its consumers or schedules, or to its SQS queue."""

    topic: str
    consumer: str | None
    settings: dict[str, Any]
    queue: str | None = None
    schedule: str | None = None

    @property
    def name(self) -> str:
        if self.queue is not None:
            return f"queue {self.queue}"
        if self.schedule is not None:
            return f"schedule {self.topic}/{self.schedule}"
        if self.consumer == UNNAMED:
            return f"the consumer of topic {self.topic}"
        return f"topic {self.topic}" if self.consumer is None else f"consumer {self.topic}/{self.consumer}"

    def schedule_settings(self, levels: Sequence[str]) -> dict[str, Any]:
        """Returns the body of the schedule for a topic with these levels."""
        return self.settings | {"priority": priority_among(levels, self.settings.get("priority"))}


@dataclass(frozen=True, slots=True)
class Declaration:
    """All that some files say."""

    wanted: list[Wanted]
    """The queues, then each topic before its consumers and schedules. Queues come first because only a queue that
    creates its topic may set that topic's retention and fairness."""
    schedule_sets: tuple[str, ...]
    """The sets that they declare completely. A schedule's header names its set."""
    has_own_defaults: bool = False
    """Whether new topics get `defaults`, which may be None, instead of those of the nodes."""
    defaults: TopicDefaults | None = None


@dataclass(frozen=True, slots=True)
class Document:
    """What one YAML document or one mapping says, and its name for warnings."""

    source: str
    wanted: list[Wanted]
    schedule_set: str | None


def read_mapping(document: Mapping[str, Any], warn: Warn) -> Document:
    """Raises: ValueError, which names the mistake; TypeError for a value that no file could have."""
    return _document(_as_typed(document, ()), "a mapping", warn)


def read_topic_file(text: str, source: str, warn: Warn) -> list[Document]:
    """Raises ValueError, which names the mistake."""
    documents, found = read_documents(text, source, warn) or [(1, None)], []
    for line, value in documents:
        name = source if len(documents) == 1 else f"{source} (the document at line {line})"
        try:
            found.append(_document(value, name, warn))
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from error
    return found


def merged(documents: Sequence[Document], warn: Warn) -> Declaration:
    """Returns the documents as one. Of two values for a setting or a schedule, the later counts. Raises: ValueError."""
    found: dict[str, Wanted] = {}
    sources: dict[str, str] = {}

    def note(what: str, source: str, *, differs: bool) -> None:
        if differs:
            warn(f"{what} in {source} replaces another one in {sources[what]}")
        sources[what] = source

    for document in documents:
        for each in document.wanted:
            before = found.get(each.name, each).settings
            if each.schedule is not None:
                note(f"the {each.name}", document.source, differs=before != each.settings)
                found[each.name] = each
                continue
            for name, value in each.settings.items():
                note(f"the value of {name} for {each.name}", document.source, differs=before.get(name, value) != value)
            found[each.name] = replace(each, settings=before | each.settings)
    queues = {each.queue: each for each in found.values() if each.queue is not None}
    # A topic for dead letters can only be created after the topic that sends them.
    others = [_with_work_queue(each) for each in found.values() if each.queue is None]
    others.sort(key=lambda each: each.topic.endswith(DEAD_SUFFIX))
    retained = {each.topic for each in queues.values() if RETENTION in each.settings}
    with_one_consumer = {each.topic for each in others if each.consumer == UNNAMED}
    for each in others:
        if each.topic in with_one_consumer and each.consumer not in (None, UNNAMED):
            raise ValueError(f"topic {each.topic} has both 'consumer' and 'consumers'; keep one of them")
        if each.topic in retained and "retention" in each.settings:
            raise ValueError(f"topic {each.topic} has a retention, and its queue a {RETENTION}; keep one of them")
    order = in_order({name: each.settings for name, each in queues.items()})
    sets = dict.fromkeys(each.schedule_set for each in documents if each.schedule_set is not None)
    return Declaration([*(queues[name] for name in order), *others], tuple(sets))


def _with_work_queue(wanted: Wanted) -> Wanted:
    """Validates a work queue's merged settings. Its retention gets `acked`, because it may be sent without the word."""
    if not wanted.settings.get(WORK_QUEUE):
        return wanted
    # A node takes a body with all settings for an edited copy, and would let the others overrule the word.
    related = {name: value for name, value in wanted.settings.items() if name in (WORK_QUEUE, "retention", "overflow")}
    try:
        read_settings(msgspec.json.encode(related), depth_max=DEPTH_MAX)
    except FalconQError as error:
        raise ValueError(f"{wanted.name}: {error.message}") from error
    if "retention" not in wanted.settings:
        return wanted
    return replace(wanted, settings=wanted.settings | {"retention": wanted.settings["retention"] | {"acked": True}})


def _as_typed(value: object, path: tuple[str, ...]) -> Any:
    """Returns a Python value as `read_documents` returns it from a file, so that both mean the same."""
    if is_in_message(path):
        return msgspec.json.decode(encode_message(new_message(value)), type=dict[str, msgspec.Raw])["message"]
    match value:
        case None | str():
            return value
        case Mapping():
            return {str(name): _as_typed(each, (*path, str(name))) for name, each in value.items()}
        case list() | tuple():
            return [_as_typed(each, path) for each in value]
        case bool() | int() | float():
            return str(value).lower()
        case timedelta():
            return f"{milliseconds(value)}ms"
        case datetime():
            return rfc3339(value)
        case _:
            raise TypeError(f"{'.'.join(path)} can't be a {type(value).__name__}; use text, a number or a timedelta")


def _document(document: object, source: str, warn: Warn) -> Document:
    if not isinstance(document, dict) or not document:
        raise ValueError("the file must have the top-level key 'topics', 'queues', or both")
    for key in document:
        if key not in _SECTIONS:
            hint = suggestion(key, _SECTIONS) or "; use 'topics' and 'queues'"
            raise ValueError(f"{quoted(key)} is not a top-level key{hint}")
    set_name = document.get(_SET)
    if _SET in document and not (isinstance(set_name, str) and set_name):
        raise ValueError(f"{_SET} must be a name, such as that of the application")
    found = _queues(as_mapping(document.get("queues"), "'queues'", "{uploads: {VisibilityTimeout: 2m}}"), warn)
    for topic, given in as_mapping(document.get("topics"), "'topics'", "{orders: {partitions: 4}}").items():
        settings = as_mapping(given, f"topic {topic}", "{partitions: 4}")
        consumers = as_mapping(settings.pop("consumers", None), f"'consumers' of topic {topic}", "{billing: {}}")
        if "consumer" in settings:
            consumers[UNNAMED] = settings.pop("consumer")
        schedules = as_mapping(settings.pop("schedules", None), f"'schedules' of topic {topic}", "{nightly: {…}}")
        found.append(_validated(Wanted(topic, None, settings)))
        for consumer, values in consumers.items():
            wanted = Wanted(topic, consumer, {})
            wanted = replace(wanted, settings=as_mapping(values, wanted.name, _CONSUMER_EXAMPLE))
            found.append(_validated(wanted))
        found += [_schedule(topic, name, values, set_name) for name, values in schedules.items()]
    return Document(source, found, set_name)


def _schedule(topic: str, name: str, typed: object, set_name: str | None) -> Wanted:
    what = f"schedule {topic}/{name}"
    settings = as_mapping(typed, what, "{cron: '30 2 * * *', message: report}")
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


def _queues(typed: dict[str, Any], warn: Warn) -> list[Wanted]:
    queues = {}
    for name, given in typed.items():
        settings = as_mapping(given, f"queue {name}", "{VisibilityTimeout: 2m}")
        try:
            queues[name] = queue_settings(name, settings, warn)
        except (ValueError, FalconQError) as error:
            raise ValueError(f"queue {name}: {error}") from error
    return [Wanted(topic_of(name), None, settings, name) for name, settings in queues.items()]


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
