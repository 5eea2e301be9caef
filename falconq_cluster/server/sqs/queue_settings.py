"""Validates and merges the attributes, tags and permissions of a queue. Nothing here reads or changes any state."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from falconq_cluster.common.errors import quoted
from falconq_cluster.server.config.problems import suggestion
from falconq_cluster.server.machine.commands.sqs import QueueConfig
from falconq_cluster.server.machine.state.sqs_queues import is_fifo, queue_name, topic_of
from falconq_cluster.server.sqs.errors import INVALID_ATTRIBUTE_NAME, INVALID_ATTRIBUTE_VALUE, OVER_LIMIT
from falconq_cluster.server.sqs.names import NAME, name_in_arn, queue_of_arn
from falconq_cluster.server.sqs.protocol.errors import AwsError, invalid, invalid_value, shown
from falconq_cluster.server.sqs.protocol.query_protocol import NOT_XML

MESSAGE_BYTES_MAX = 1_048_576
DELAY_S_MAX, VISIBILITY_S_MAX, WAIT_S_MAX = 900, 43_200, 20
RETENTION, RETENTION_S_MAX = "MessageRetentionPeriod", 1_209_600
RECEIVES_MAX = 1000
ALLOWED_SOURCES_MAX = 10
VALUE_CHARS_MAX = 20_480
ACTIONS_MAX = 7
TAGS_MAX, TAG_KEY_CHARS_MAX, TAG_VALUE_CHARS_MAX = 50, 128, 256

FIFO, POLICY, REDRIVE, ALLOW = "FifoQueue", "Policy", "RedrivePolicy", "RedriveAllowPolicy"
KMS_KEY, _KMS_PERIOD, _MANAGED = "KmsMasterKeyId", "KmsDataKeyReusePeriodSeconds", "SqsManagedSseEnabled"
_DEFAULTS = {
    "VisibilityTimeout": "30",
    "MaximumMessageSize": str(MESSAGE_BYTES_MAX),
    RETENTION: "345600",
    "DelaySeconds": "0",
    "ReceiveMessageWaitTimeSeconds": "0",
    _MANAGED: "true",
}
_FIFO_DEFAULTS = {
    FIFO: "true",
    "ContentBasedDeduplication": "false",
    "DeduplicationScope": "queue",
    "FifoThroughputLimit": "perQueue",
}
_RANGES = {
    "VisibilityTimeout": (0, VISIBILITY_S_MAX),
    "MaximumMessageSize": (1024, MESSAGE_BYTES_MAX),
    RETENTION: (60, RETENTION_S_MAX),
    "DelaySeconds": (0, DELAY_S_MAX),
    "ReceiveMessageWaitTimeSeconds": (0, WAIT_S_MAX),
    _KMS_PERIOD: (60, 86_400),
}
_CHOICES = {
    FIFO: ("true",),
    "ContentBasedDeduplication": ("true", "false"),
    _MANAGED: ("true", "false"),
    "DeduplicationScope": ("queue", "messageGroup"),
    "FifoThroughputLimit": ("perQueue", "perMessageGroupId"),
}
DOCUMENTS = (POLICY, REDRIVE, ALLOW)
_REMOVABLE = (*DOCUMENTS, KMS_KEY)
NAMES = (*_RANGES, *_CHOICES, *_REMOVABLE)
"""The attributes that can be set."""
SIZE = "MaximumMessageSize"
DURATIONS = frozenset(_RANGES.keys() - {SIZE})
"""These attributes are in seconds."""
_INTEGER = re.compile(r"[+-]?[0-9]{1,10}")
_ACCOUNT = re.compile(r"[0-9]{12}")

Attributes = Mapping[str, str]


def default_attributes(*, is_fifo: bool) -> Attributes:
    return _DEFAULTS | _FIFO_DEFAULTS if is_fifo else _DEFAULTS


def check_name(name: str, current: Attributes) -> None:
    """Raises: AwsError unless a queue of this type can have the attribute."""
    is_foreign = name in _FIFO_DEFAULTS and FIFO not in current
    if is_foreign and name in ("DeduplicationScope", "FifoThroughputLimit"):
        raise AwsError(INVALID_ATTRIBUTE_NAME, f"You can specify the {name} only when FifoQueue is set to true.")
    if is_foreign or not (name in _RANGES or name in _CHOICES or name in _REMOVABLE):
        raise AwsError(INVALID_ATTRIBUTE_NAME, f"Unknown Attribute {shown(name)}.")


def with_attributes(current: Attributes, given: Attributes) -> Attributes:
    """Returns the attributes after a change. Raises: AwsError."""
    for name in given:
        check_name(name, current)
    changes = {name: _checked(name, value) for name, value in given.items()}
    if changes.get(KMS_KEY) and changes.get(_MANAGED) == "true":
        rule = "You can use one type of server-side encryption (SSE) at one time."
        raise AwsError(INVALID_ATTRIBUTE_NAME, f"{rule} You can either enable KMS SSE or SQS SSE.")
    if changes.get(KMS_KEY):
        changes = {_MANAGED: "false", _KMS_PERIOD: current.get(_KMS_PERIOD, "300"), **changes}
    elif KMS_KEY in current and (KMS_KEY in changes or changes.get(_MANAGED) == "true"):
        changes |= {KMS_KEY: "", _KMS_PERIOD: ""}
    merged = {name: value for name, value in {**current, **changes}.items() if value}
    if merged.get("FifoThroughputLimit") == "perMessageGroupId" and merged["DeduplicationScope"] != "messageGroup":
        reason = "To set FifoThroughputLimit to perMessageGroupId, the DeduplicationScope must be messageGroup."
        raise _invalid_attribute("FifoThroughputLimit", reason)
    return merged


def with_explained_attributes(current: Attributes, given: Attributes) -> Attributes:
    """Like `with_attributes`, but an error names the valid values, which Amazon's texts don't."""
    for name, value in given.items():
        if name in _FIFO_DEFAULTS and FIFO not in current:
            raise invalid(f"only a FIFO queue has the attribute {name}, and the name of one ends in .fifo")
        if name not in NAMES:
            raise invalid(f"{quoted(name)} is not an attribute that can be set{suggestion(name, NAMES)}")
        try:
            _checked(name, value)
        except AwsError as error:
            if name in _RANGES:
                least, most = _RANGES[name]
                valid = f"{least} to {most} {'seconds' if name in DURATIONS else 'bytes'}"
            elif name in _CHOICES:
                valid = " or ".join(_CHOICES[name])
            else:
                raise
            raise invalid(f"{name} is {quoted(value)}; it must be {valid}") from error
    return with_attributes(current, given)


def first_difference(current: Attributes, wanted: Attributes) -> str | None:
    """Returns the name of an attribute that differs. The layout of JSON does not count."""
    for name in sorted({*current, *wanted}):
        one, other = current.get(name), wanted.get(name)
        if one != other and not (name in DOCUMENTS and one and other and _object(one) == _object(other)):
            return name
    return None


def config_of(attributes: Attributes, tags: Mapping[str, str]) -> QueueConfig:
    """Derives the machine's settings from valid attributes."""
    target, receives_max = _redrive(attributes[REDRIVE]) if REDRIVE in attributes else ("", 0)
    return QueueConfig(
        visibility_ms=int(attributes["VisibilityTimeout"]) * 1000,
        delay_ms=int(attributes["DelaySeconds"]) * 1000,
        retention_ms=int(attributes[RETENTION]) * 1000,
        dead_letter_topic=topic_of(target),
        receives_max=receives_max,
        attributes=dict(attributes),
        tags=dict(tags),
    )


def changed(old: QueueConfig, attributes: Attributes, tags: Mapping[str, str]) -> QueueConfig:
    """Returns the settings after a change through the native API. Raises: AwsError."""
    return config_of(with_explained_attributes(old.attributes, attributes), with_tags(old.tags, tags))


def target_problem(source: str, config: QueueConfig, target: Attributes | None) -> str | None:
    """Returns why a queue can't have the dead-letter queue that it names. `target` is None if that does not exist."""
    name = queue_name(config.dead_letter_topic)
    if name == source:
        return "Dead letter target is the queue itself."
    if target is None:
        return "Dead letter target does not exist."
    if is_fifo(name) != is_fifo(source):
        return "Dead-letter queue must be same type of queue as the source."
    if not allows_source(target, source):
        return "The RedriveAllowPolicy of the dead-letter queue does not allow this queue."
    return None


def allows_source(attributes: Attributes, source: str) -> bool:
    """Whether a queue with these attributes may be the dead-letter queue of that queue."""
    allowed = _allowed_sources(attributes[ALLOW]) if ALLOW in attributes else None
    return allowed is None or source in allowed


def _checked(name: str, value: str) -> str:
    """Returns the value as it is stored. An empty one removes the attribute."""
    if name in _RANGES:
        least, most = _RANGES[name]
        if _INTEGER.fullmatch(value) and least <= int(value) <= most:
            return str(int(value))
    elif name in _CHOICES:
        choice = value.lower() if "true" in _CHOICES[name] else value
        if choice in _CHOICES[name]:
            return choice
        if name == FIFO:
            raise _invalid_attribute(name, "Modifying queue type is not supported.")
    elif len(value) > VALUE_CHARS_MAX or NOT_XML.search(value):
        raise _invalid_attribute(name, f"Must be text of at most {VALUE_CHARS_MAX} characters.")
    elif value and name == REDRIVE:
        policy = _object(value) or {}
        # Amazon returns the count as a number, even if it was set as a string.
        normal = policy | {"maxReceiveCount": _redrive(value)[1]}
        return value if normal == policy else msgspec.json.encode(normal).decode()
    elif not value or name != POLICY or _object(value) is not None:
        if value and name == ALLOW:
            _allowed_sources(value)
        return value
    raise _invalid_attribute(name)


def _invalid_attribute(name: str, reason: str = "") -> AwsError:
    text = f"Invalid value for the parameter {name}."
    return AwsError(INVALID_ATTRIBUTE_VALUE, f"{text} Reason: {reason}" if reason else text)


def _object(text: str) -> dict[str, Any] | None:
    try:
        return msgspec.json.decode(text, type=dict[str, Any])
    except msgspec.DecodeError, RecursionError:
        return None


def _redrive(text: str) -> tuple[str, int]:
    """Returns the dead-letter queue's name and the policy's `maxReceiveCount`. Raises: AwsError."""
    policy = _object(text)
    if policy is None or policy.keys() != {"deadLetterTargetArn", "maxReceiveCount"}:
        raise invalid_value(REDRIVE, text, "Must be a JSON object with deadLetterTargetArn and maxReceiveCount.")
    count = policy["maxReceiveCount"]
    if not isinstance(count, str | int) or not _INTEGER.fullmatch(str(count)) or not 1 <= int(count) <= RECEIVES_MAX:
        reason = f"Invalid value for maxReceiveCount: {shown(count)}, valid values are from 1 to {RECEIVES_MAX}"
        raise invalid_value(REDRIVE, text, f"{reason} both inclusive.")
    target = name_in_arn(policy["deadLetterTargetArn"])
    if target is None:
        raise invalid_value(REDRIVE, text, "Invalid value for deadLetterTargetArn.")
    return target, int(count)


def _allowed_sources(text: str) -> list[str] | None:
    """Returns the names of the queues that a policy allows, or None for all. Raises: AwsError."""
    policy = _object(text) or {}
    permission, arns = policy.pop("redrivePermission", None), policy.pop("sourceQueueArns", None) or []
    is_valid = not policy and permission in ("allowAll", "denyAll", "byQueue") and isinstance(arns, list)
    if not is_valid or bool(arns) != (permission == "byQueue") or len(arns) > ALLOWED_SOURCES_MAX:
        text = f"allowAll, denyAll, or byQueue with 1 to {ALLOWED_SOURCES_MAX} sourceQueueArns"
        raise invalid(f"{ALLOW} must be a JSON object whose redrivePermission is {text}")
    return None if permission == "allowAll" else [queue_of_arn(arn or "", "sourceQueueArns") for arn in arns]


def with_tags(current: Mapping[str, str], given: Mapping[str, str]) -> dict[str, str]:
    """Returns the tags after these were added. Raises: AwsError."""
    merged = {**current, **given}
    if len(merged) > TAGS_MAX:
        raise invalid(f"the queue would have {len(merged)} tags; it can have {TAGS_MAX}")
    for key, value in given.items():
        if not 1 <= len(key) <= TAG_KEY_CHARS_MAX or len(value) > TAG_VALUE_CHARS_MAX or NOT_XML.search(key + value):
            text = f"a key has 1 to {TAG_KEY_CHARS_MAX} characters of text, and a value up to {TAG_VALUE_CHARS_MAX}"
            raise invalid(f"the tag {quoted(key)} is not valid; {text}")
        if key.lower().startswith("aws:"):
            raise invalid(f"the tag {quoted(key)} has the reserved prefix aws:")
    return merged


def with_permission(
    current: Attributes, arn: str, label: str, accounts: Sequence[str], actions: Sequence[str]
) -> Attributes:
    """Returns the attributes with one more statement in the policy. Raises: AwsError."""
    if not NAME.fullmatch(label):
        raise invalid(f"Label is {quoted(label)}; it must have 1 to 80 letters, digits, hyphens and underscores")
    if not all(map(_ACCOUNT.fullmatch, accounts)):
        raise invalid("each of the AWSAccountIds must have 12 digits")
    if len(actions) > ACTIONS_MAX:
        raise AwsError(OVER_LIMIT, f"a permission has at most {ACTIONS_MAX} actions, not {len(actions)}")
    policy = _object(current.get(POLICY, "")) or {"Version": "2008-10-17", "Id": f"{arn}/SQSDefaultPolicy"}
    statements = _statements(policy)
    if any(_is_labelled(statement, label) for statement in statements):
        raise invalid_value("Label", label, "Already exists.")
    added = {
        "Sid": label,
        "Effect": "Allow",
        "Principal": {"AWS": _one_or_many([f"arn:aws:iam::{account}:root" for account in accounts])},
        "Action": _one_or_many([f"SQS:{action}" for action in actions]),
        "Resource": arn,
    }
    return _with_statements(current, policy, [*statements, added])


def without_permission(current: Attributes, label: str) -> Attributes:
    """Returns the attributes without that statement, and without the policy if it was the last. Raises: AwsError."""
    policy = _object(current.get(POLICY, "")) or {}
    kept = [statement for statement in _statements(policy) if not _is_labelled(statement, label)]
    if len(kept) == len(_statements(policy)):
        raise invalid_value("Label", label, "can't find label.")
    return _with_statements(current, policy, kept)


def _statements(policy: Mapping[str, Any]) -> list[object]:
    statements = policy.get("Statement", [])
    return statements if isinstance(statements, list) else [statements]


def _is_labelled(statement: object, label: str) -> bool:
    return isinstance(statement, dict) and statement.get("Sid") == label


def _one_or_many(values: list[str]) -> str | list[str]:
    return values[0] if len(values) == 1 else values


def _with_statements(current: Attributes, policy: dict[str, Any], statements: list[object]) -> Attributes:
    text = msgspec.json.encode(policy | {"Statement": statements}).decode() if statements else ""
    return with_attributes(current, {POLICY: text})
