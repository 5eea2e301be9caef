"""Reads and validates the YAML file of `falconq apply`, or a mapping of the same shape.

The file is read as a tree of nodes, not with `yaml.safe_load`, which would turn the names `010` and `on` into 8 and
True, read `5:00` as 300, and keep only the last of two equal keys. Settings are validated by the code that a node uses.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

import msgspec
import yaml

from falconq_cluster.broker.schedules.timing import first_run_ms
from falconq_cluster.client.calls.messages import encode_message, new_message
from falconq_cluster.client.schedule_sets import SET_HEADER
from falconq_cluster.client.values import milliseconds, rfc3339
from falconq_cluster.config.addresses import check_name
from falconq_cluster.config.problems import suggestion
from falconq_cluster.declarations.queue_declarations import in_order, queue_settings
from falconq_cluster.declarations.values import converted, priority_among
from falconq_cluster.errors import FalconQError, quoted
from falconq_cluster.gateway.parsing.bodies import read_body
from falconq_cluster.gateway.parsing.consumer_settings import ORDERS, ConsumerBody, read_consumer_settings
from falconq_cluster.gateway.parsing.schedule_settings import read_schedule
from falconq_cluster.gateway.parsing.topic_settings import SETTINGS, read_settings
from falconq_cluster.machine.state.sqs_queues import topic_of
from falconq_cluster.sqs.queue_settings import RETENTION

DEPTH_MAX = 64
_SET = "scheduleSet"
_SECTIONS = ("topics", "queues", _SET)
_WRONG_SPACE = re.compile(r"""(?: *|[^#"']*[:,{\[] *)\xa0""")
_JSON_SCALAR = re.compile(r"true|false|-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")
_TAG = "tag:yaml.org,2002:"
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
        return f"topic {self.topic}" if self.consumer is None else f"consumer {self.topic}/{self.consumer}"

    def schedule_settings(self, levels: Sequence[str]) -> dict[str, Any]:
        """Returns the body of the schedule for a topic with these levels."""
        return self.settings | {"priority": priority_among(levels, self.settings.get("priority"))}


@dataclass(frozen=True, slots=True)
class Declaration:
    """All that one file says."""

    wanted: list[Wanted]
    """The queues, then each topic with its consumers and schedules. Queues come first because only a queue that creates
    its topic may set that topic's retention and fairness."""
    schedule_set: str | None


def read_mapping(document: Mapping[str, Any]) -> Declaration:
    """Raises: ValueError, which names the mistake; TypeError for a value that no file could have."""
    return _declaration(_as_typed(document, ()))


def _as_typed(value: object, path: tuple[str, ...]) -> Any:
    """Returns a Python value as `_value` returns it from a file, so that both mean the same."""
    if path[2:3] == ("schedules",) and path[4:] == ("message",):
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


def read_topic_file(text: str, source: str) -> Declaration:
    """Raises ValueError, which names the mistake."""
    try:
        _check_spaces(text)
        documents = [value for node in yaml.compose_all(text, yaml.SafeLoader) if (value := _value(node)) is not None]
        if len(documents) > 1:
            raise ValueError("the file has several YAML documents; put all topics into one")
        return _declaration(documents[0] if documents else None)
    except yaml.MarkedYAMLError as error:
        where = f"line {error.problem_mark.line + 1}: " if error.problem_mark else ""
        raise ValueError(f"{source} is not valid YAML: {where}{error.problem}{_advice(error)}") from error
    except yaml.YAMLError as error:
        raise ValueError(f"{source} is not valid YAML: {' '.join(str(error).split())}") from error
    except RecursionError as error:
        raise ValueError(f"{source} is nested too deeply, or has an alias that contains itself") from error
    except ValueError as error:
        raise ValueError(f"{source}: {error}") from error


def _advice(error: yaml.MarkedYAMLError) -> str:
    """Returns the remedy for a character that YAML can't read where it stands, as in `*/5 * * * *` or `@daily`."""
    mark = error.context_mark or error.problem_mark
    rest = mark.buffer[mark.pointer :] if mark and mark.buffer else ""
    if rest.startswith("```"):
        return "; remove the lines of Markdown's code fence"
    if rest.startswith("\t"):
        return "; use spaces instead of tabs"
    return f"; if a value begins with {rest[0]}, put it in quotes" if rest.startswith(tuple("*@%`&")) else ""


def _check_spaces(text: str) -> None:
    """Refuses a no-break space where YAML needs a plain one. It looks the same, and becomes part of a name."""
    for number, line in enumerate(text.splitlines(), 1):
        if _WRONG_SPACE.match(line):
            raise ValueError(f"line {number} has a no-break space, as text from a web page may; type a plain one")


def _value(node: yaml.Node, path: tuple[str, ...] = ()) -> Any:
    """Returns dictionaries, lists, None, and scalars as the text that was typed.

    Within a schedule's message, a scalar without quotes that is a JSON number, true or false becomes that.
    """
    is_message = path[2:3] == ("schedules",) and path[4:5] == ("message",)
    if not node.tag.startswith(_TAG):
        raise ValueError(f"line {node.start_mark.line + 1} has the tag {quoted(node.tag)}, which is not supported")
    if isinstance(node, yaml.ScalarNode):
        if is_message and not node.style and _JSON_SCALAR.fullmatch(node.value):
            return msgspec.Raw(node.value)
        return None if node.tag == f"{_TAG}null" else node.value
    if isinstance(node, yaml.SequenceNode):
        return [
            each.value if isinstance(each, yaml.ScalarNode) and not is_message else _value(each, path)
            for each in node.value
        ]
    merged: dict[str, Any] = {}
    own, lines = {}, dict[str, int]()
    for key, child in node.value:
        is_merge = key.tag == f"{_TAG}merge"
        line, value = key.start_mark.line + 1, _value(child, path if is_merge else (*path, key.value))
        if is_merge:
            for each in value if isinstance(value, list) else [value]:
                merged = _mapping(each, f"the value of << on line {line}") | merged
        elif not isinstance(key, yaml.ScalarNode):
            raise ValueError(f"the key on line {line} is not a name")
        elif key.value in lines:
            raise ValueError(f"{quoted(key.value)} is on lines {lines[key.value]} and {line}; keep one of them")
        else:
            own[key.value], lines[key.value] = value, line
    return merged | own


def _mapping(value: object, what: str, example: str = "{name: value}") -> dict[str, Any]:
    if value is None or isinstance(value, dict):
        return dict(value or {})
    found = quoted(value) if isinstance(value, str) else "a list"
    raise ValueError(f"{what} must be a mapping such as {example}, not {found}")


def _declaration(document: object) -> Declaration:
    if not isinstance(document, dict) or not document:
        raise ValueError("the file must have the top-level key 'topics', 'queues', or both")
    for key in document:
        if key not in _SECTIONS:
            hint = suggestion(key, _SECTIONS) or "; use 'topics' and 'queues'"
            raise ValueError(f"{quoted(key)} is not a top-level key{hint}")
    set_name = document.get(_SET)
    if _SET in document and not (isinstance(set_name, str) and set_name):
        raise ValueError(f"{_SET} must be a name, such as that of the application")
    found = _queues(_mapping(document.get("queues"), "'queues'", "{uploads: {VisibilityTimeout: 2m}}"))
    retained = {each.topic for each in found if RETENTION in each.settings}
    for topic, given in _mapping(document.get("topics"), "'topics'", "{orders: {partitions: 4}}").items():
        settings = _mapping(given, f"topic {topic}", "{partitions: 4}")
        consumers = _mapping(settings.pop("consumers", None), f"'consumers' of topic {topic}", "{billing: {}}")
        schedules = _mapping(settings.pop("schedules", None), f"'schedules' of topic {topic}", "{nightly: {…}}")
        if topic in retained and "retention" in settings:
            raise ValueError(f"topic {topic} has a retention, and its queue a {RETENTION}; keep one of them")
        found.append(_validated(Wanted(topic, None, settings)))
        for consumer, values in consumers.items():
            settings = _mapping(values, f"consumer {topic}/{consumer}", _CONSUMER_EXAMPLE)
            found.append(_validated(Wanted(topic, consumer, settings)))
        found += [_schedule(topic, name, values, set_name) for name, values in schedules.items()]
    return Declaration(found, set_name)


def _schedule(topic: str, name: str, typed: object, set_name: str | None) -> Wanted:
    what = f"schedule {topic}/{name}"
    settings = _mapping(typed, what, "{cron: '30 2 * * *', message: report}")
    try:
        check_name(name)
        if set_name is not None:
            settings["headers"] = _mapping(settings.get("headers"), "'headers'") | {SET_HEADER: set_name}
        settings |= converted({field: value for field, value in settings.items() if field in _CONVERTED_OF_SCHEDULES})
        first_run_ms(read_schedule(msgspec.json.encode(settings), depth_max=DEPTH_MAX).timing, 0)
    except (ValueError, FalconQError) as error:
        raise ValueError(f"{what}: {error}") from error
    return Wanted(topic, None, settings, schedule=name)


def _queues(typed: dict[str, Any]) -> list[Wanted]:
    queues = {}
    for name, given in typed.items():
        settings = _mapping(given, f"queue {name}", "{VisibilityTimeout: 2m}")
        try:
            queues[name] = queue_settings(name, settings)
        except (ValueError, FalconQError) as error:
            raise ValueError(f"queue {name}: {error}") from error
    return [Wanted(topic_of(name), None, queues[name], name) for name in in_order(queues)]


def _validated(typed: Wanted) -> Wanted:
    """Converts the values, and checks everything that does not depend on the state of the cluster."""
    try:
        check_name(typed.topic if typed.consumer is None else typed.consumer)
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
        known = ConsumerBody.__struct_encode_fields__ if typed.consumer else (*SETTINGS, "consumers", "schedules")
        if name in typed.settings and name not in known and (hint := suggestion(name, known)):
            reason = f"{quoted(name)} is not a setting{hint}"
        elif typed.consumer and name == "ordering":
            reason = f"ordering must be one of {', '.join(ORDERS.values())}"
        raise ValueError(f"{typed.name}: {reason}") from error
    return Wanted(typed.topic, typed.consumer, settings)
