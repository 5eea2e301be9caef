"""Reads the SQS queues of an `apply` file, and compares them with the cluster's.

Attributes have Amazon's names. Durations and sizes may have units, policies may be YAML mappings instead of JSON text,
and a queue's name may stand for its ARN.
"""

import asyncio
import json
from collections import Counter
from collections.abc import Callable, Mapping
from graphlib import CycleError, TopologicalSorter
from typing import Any

import falconq_cluster.server.sqs.queue_settings as rules
from falconq_cluster.common.errors import quoted
from falconq_cluster.common.units import SECOND_MS, parse_duration_ms, parse_size
from falconq_cluster.server.gateway.topic_files.wanted import Warn
from falconq_cluster.server.machine.state.sqs_queues import is_fifo, queue_name
from falconq_cluster.server.sqs.names import DEFAULT_REGION, arn_of, check_queue_name, name_in_arn

TAGS = "tags"
_TARGET, _COUNT, _SOURCES = "deadLetterTargetArn", "maxReceiveCount", "sourceQueueArns"
_FLAGS = {"yes": "true", "on": "true", "no": "false", "off": "false"}


def queue_settings(name: str, typed: Mapping[str, Any], warn: Warn) -> dict[str, Any]:
    """Returns the attributes as SQS takes them, and the tags under `TAGS`. Raises: ValueError, FalconQError."""
    check_queue_name(name)
    settings: dict[str, Any] = {}

    def last_values(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        for field, count in Counter(field for field, _ in pairs).items():
            if count > 1:
                warn(f"queue {name}: a policy has {quoted(field)} {count} times, and only the last value is used")
        return dict(pairs)

    for key, value in typed.items():
        try:
            if key in rules.DOCUMENTS:
                settings[key] = _document(key, value, last_values)
            else:
                settings[key] = _tags(value) if key == TAGS else _attribute(key, value)
        except ValueError as error:
            raise ValueError(f"{key}: {error}") from error
    if not is_fifo(name) and settings.get(rules.FIFO) == "false":
        del settings[rules.FIFO]
    attributes = attributes_of(settings)
    # The queue may already have the scope that a limit for each group needs.
    scope = {"DeduplicationScope": "messageGroup"} if is_fifo(name) else {}
    rules.with_explained_attributes({**rules.default_attributes(is_fifo=is_fifo(name)), **scope}, attributes)
    target = dead_letter_queue(settings)
    if target is not None and is_fifo(target) != is_fifo(name):
        raise ValueError(f"its dead-letter queue {target} must be of the same type: both FIFO, or both standard")
    return settings


def attributes_of(settings: Mapping[str, Any]) -> dict[str, str]:
    return {name: value for name, value in settings.items() if name != TAGS}


def dead_letter_queue(settings: Mapping[str, Any]) -> str | None:
    """Returns the name of the dead-letter queue that valid settings name."""
    policy = settings.get(rules.REDRIVE)
    return name_in_arn(json.loads(policy)[_TARGET]) if policy else None


async def in_order(queues: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Returns the names with each dead-letter queue before its sources. Raises ValueError."""
    graph = {}
    for name, settings in queues.items():
        target = dead_letter_queue(settings) or ""
        graph[name] = [target] if target in queues else []
        await asyncio.sleep(0)
    try:
        return list(TopologicalSorter(graph).static_order())
    except CycleError as error:
        circle = " -> ".join(reversed(error.args[1]))
        raise ValueError(f"the dead-letter queues form a circle: {circle}") from error


def differences(current: Mapping[str, Any], wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the wanted settings that the queue, as the API shows it, does not have."""
    attributes, found = current["attributes"], dict[str, Any]()
    for name, value in attributes_of(wanted).items():
        if _meaning(name, attributes.get(name, "")) != _meaning(name, value):
            found[name] = value
    if rules.RETENTION in found and keeps_longer(current, wanted):
        del found[rules.RETENTION]
    if tags := {key: value for key, value in wanted.get(TAGS, {}).items() if current[TAGS].get(key) != value}:
        found[TAGS] = tags
    return found


def keeps_longer(current: Mapping[str, Any], wanted: Mapping[str, Any]) -> bool:
    """Whether the topic was there before the queue and has a longer retention, which a queue never shortens."""
    seconds = wanted.get(rules.RETENTION)
    return (
        seconds is not None and not current["ownsTopic"] and int(current["attributes"][rules.RETENTION]) > int(seconds)
    )


def shown(name: str, value: Any) -> Any:
    """Returns a value in the form in which the file may have it."""
    return _meaning(name, value) if isinstance(value, str) else value


def _meaning(name: str, text: str) -> Any:
    """Returns what an attribute says, without the layout of JSON and the regions of ARNs."""
    if name not in rules.DOCUMENTS:
        return int(text) if text.isdecimal() else {"true": True, "false": False}.get(text, text or None)
    document = json.loads(text) if text else None
    if document and name == rules.REDRIVE:
        return {_TARGET: name_in_arn(document[_TARGET]), _COUNT: int(document[_COUNT])}
    if document and name == rules.ALLOW and document.get(_SOURCES):
        return document | {_SOURCES: [name_in_arn(arn) for arn in document[_SOURCES]]}
    return document


def _attribute(name: str, value: Any) -> str:
    if name not in rules.NAMES or (not value and name == rules.KMS_KEY):
        return ""  # The rules of SQS refuse an unknown name, and an empty value removes the key.
    if not value or not isinstance(value, str):
        raise ValueError("it must be a single value" if value else "it needs a value")
    if name == rules.SIZE:
        return str(parse_size(value))
    if name in rules.DURATIONS:
        seconds, rest_ms = divmod(parse_duration_ms(value, unit_ms=SECOND_MS), SECOND_MS)
        if rest_ms:
            raise ValueError(f"{quoted(value)} is not a whole number of seconds")
        return str(seconds)
    word = _FLAGS.get(value.lower(), value.lower())
    return word if name != rules.KMS_KEY and word in ("true", "false") else value


def _document(name: str, value: Any, to_object: Callable[[list[tuple[str, Any]]], object]) -> str:
    """Returns a policy as JSON text. An empty one removes the policy."""
    if isinstance(value, str) and value:
        try:
            value = json.loads(value, object_pairs_hook=to_object)
        except (ValueError, RecursionError) as error:
            raise ValueError(f"{quoted(value)} is neither a mapping nor JSON") from error
    if not value:
        return ""
    if not isinstance(value, dict):
        raise ValueError("it must be a mapping")  # noqa: TRY004 (the value comes from a file)
    if name == rules.REDRIVE:
        if value.keys() != {_TARGET, _COUNT}:
            raise ValueError(f"it must have exactly the keys {_TARGET} and {_COUNT}")
        value = value | {_TARGET: _arn(value[_TARGET])}
    elif name == rules.ALLOW and isinstance(value.get(_SOURCES), list):
        value = value | {_SOURCES: [_arn(each) for each in value[_SOURCES]]}
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def _arn(value: object) -> object:
    if not isinstance(value, str) or value.startswith("arn:"):
        return value
    check_queue_name(queue_name(value))
    return arn_of(queue_name(value), DEFAULT_REGION)


def _tags(value: Any) -> dict[str, str]:
    if not isinstance(value, dict | None) or any(isinstance(each, dict | list) for each in (value or {}).values()):
        raise ValueError("it must map each tag to one value, as in {team: media}")
    return rules.with_tags({}, {key: each or "" for key, each in (value or {}).items()})
