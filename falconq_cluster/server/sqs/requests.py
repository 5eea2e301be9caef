"""The parameters of each action, for both protocols.

Every member has a default, so that the handler can report a missing one with Amazon's error.
"""

from collections.abc import Callable
from urllib.parse import unquote

import msgspec

from falconq_cluster.server.sqs.errors import no_such_queue
from falconq_cluster.server.sqs.names import QUEUE_NAME, queue_of_arn, read_task_handle
from falconq_cluster.server.sqs.protocol.errors import invalid, invalid_value, missing
from falconq_cluster.server.sqs.protocol.query_protocol import Vocabulary

ESCAPED_NAME_CHARS_MAX = 3 * 80
"""The longest that a queue's name can be in a URL, where each of its 80 characters may be a percent escape.

A longer text is refused without decoding, which would take up to 200 bytes of memory for each character.
"""
VOCABULARY = Vocabulary(
    namespace="http://queue.amazonaws.com/doc/2012-11-05/",
    items={
        "AWSAccountIds": "AWSAccountId",
        "Actions": "ActionName",
        "AttributeNames": "AttributeName",
        "Attributes": "Attribute",
        "BinaryListValues": "BinaryListValue",
        "Entries": "{}RequestEntry",
        "Failed": "BatchResultErrorEntry",
        "MessageAttributeNames": "MessageAttributeName",
        "MessageAttributes": "MessageAttribute",
        "MessageSystemAttributeNames": "MessageSystemAttributeName",
        "MessageSystemAttributes": "MessageSystemAttribute",
        "Messages": "Message",
        "QueueUrls": "QueueUrl",
        "Results": "{}ResultEntry",
        "StringListValues": "StringListValue",
        "Successful": "{}ResultEntry",
        "TagKeys": "TagKey",
        "Tags": "Tag",
        "queueUrls": "QueueUrl",
        "tags": "Tag",
    },
    keys={
        "Attributes": "Name",
        "MessageAttributes": "Name",
        "MessageSystemAttributes": "Name",
        "Tags": "Key",
        "tags": "Key",
    },
)


class Parameters(msgspec.Struct, frozen=True, rename="pascal", gc=False):
    """The base of all requests and their parts."""


class OfQueue(Parameters, frozen=True):
    """A request that names its queue by a URL."""

    queue_url: str | None = None


class GetQueueUrl(Parameters, frozen=True):
    queue_name: str | None = None


class CreateQueue(GetQueueUrl, frozen=True):
    attributes: dict[str, str] | None = None
    tags: dict[str, str] | None = msgspec.field(name="tags", default=None)


class ListQueues(Parameters, frozen=True):
    queue_name_prefix: str | None = None
    next_token: str | None = None
    max_results: int | None = None


class ListDeadLetterSourceQueues(OfQueue, frozen=True):
    next_token: str | None = None
    max_results: int | None = None


class GetQueueAttributes(OfQueue, frozen=True):
    attribute_names: list[str] | None = None


class SetQueueAttributes(OfQueue, frozen=True):
    attributes: dict[str, str] | None = None


class TagQueue(OfQueue, frozen=True):
    tags: dict[str, str] | None = None


class UntagQueue(OfQueue, frozen=True):
    tag_keys: list[str] | None = None


class RemovePermission(OfQueue, frozen=True):
    label: str | None = None


class AddPermission(RemovePermission, frozen=True):
    accounts: list[str] | None = msgspec.field(name="AWSAccountIds", default=None)
    actions: list[str] | None = None


class AttributeValue(Parameters, frozen=True):
    data_type: str | None = None
    string_value: str | None = None
    binary_value: bytes | None = None
    string_list_values: list[str] | None = None
    binary_list_values: list[str] | None = None


class Entry(OfQueue, frozen=True):
    """The parameters for one message, either as a whole request (with a queue URL) or as a batch entry (with an id)."""

    id: str | None = None


class SendMessage(Entry, frozen=True):
    message_body: str | None = None
    delay_seconds: int | None = None
    message_attributes: dict[str, AttributeValue] | None = None
    message_system_attributes: dict[str, AttributeValue] | None = None
    message_deduplication_id: str | None = None
    message_group_id: str | None = None


class SendMessageBatch(OfQueue, frozen=True):
    entries: list[SendMessage] | None = None


class ReceiveMessage(OfQueue, frozen=True):
    attribute_names: list[str] | None = None
    message_system_attribute_names: list[str] | None = None
    message_attribute_names: list[str] | None = None
    max_number_of_messages: int | None = None
    visibility_timeout: int | None = None
    wait_time_seconds: int | None = None
    receive_request_attempt_id: str | None = None


class SettleMessage(Entry, frozen=True):
    """The parameters of DeleteMessage and ChangeMessageVisibility."""

    receipt_handle: str | None = None
    visibility_timeout: int | None = None


class SettleMessageBatch(OfQueue, frozen=True):
    entries: list[SettleMessage] | None = None


class ListMessageMoveTasks(Parameters, frozen=True):
    source_arn: str | None = None
    max_results: int | None = None


class StartMessageMoveTask(Parameters, frozen=True):
    source_arn: str | None = None
    destination_arn: str | None = None
    max_number_of_messages_per_second: int | None = None


class CancelMessageMoveTask(Parameters, frozen=True):
    task_handle: str | None = None


def queue_name_of(request: Parameters, path: Callable[[], str]) -> str:
    """Returns the valid name of the queue that a request is about, or "" for ListQueues. Raises: AwsError.

    Only the last segment of a URL counts, so bare names and the URLs of other hosts and accounts work too.
    """
    if isinstance(request, OfQueue):
        segment = (request.queue_url or path()).rstrip("/").rpartition("/")[2]
        if len(segment) > ESCAPED_NAME_CHARS_MAX:
            raise no_such_queue()
        name, parameter = unquote(segment) if "%" in segment else segment, "QueueUrl"
    elif isinstance(request, GetQueueUrl):
        name, parameter = request.queue_name or "", "QueueName"
    elif isinstance(request, ListMessageMoveTasks | StartMessageMoveTask):
        return queue_of_arn(request.source_arn, "SourceArn")
    elif isinstance(request, CancelMessageMoveTask):
        return queue_of_arn(read_task_handle(request.task_handle or "").source_arn, "TaskHandle")
    else:
        return ""
    if QUEUE_NAME.fullmatch(name):
        return name
    if isinstance(request, CreateQueue) and request.queue_name is not None:
        raise invalid("Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length")
    raise no_such_queue() if name else missing(parameter)


def in_range(parameter: str, value: int | None, least: int, most: int, default: int) -> int:
    """Returns the value of an optional number. Raises: AwsError."""
    if value is None:
        return default
    if not least <= value <= most:
        bounds = f">= {least} and <= {most}" if parameter == "WaitTimeSeconds" else f"between {least} and {most}"
        raise invalid_value(parameter, value, f"Must be {bounds}, if provided.")
    return value
