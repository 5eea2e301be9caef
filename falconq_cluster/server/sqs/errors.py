"""The errors of Amazon SQS, and which of them stands for each error of the broker.

This package uses Amazon's texts wherever they are published, because programs such as Terraform match them.
"""

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.state.sqs_queues import queue_name
from falconq_cluster.server.sqs.protocol.errors import AwsError, ErrorType, type_of_status
from falconq_cluster.server.sqs.protocol.json_protocol import LoneSurrogateError

NAMESPACE = "com.amazonaws.sqs"


def _prefixed(name: str) -> ErrorType:
    return ErrorType(f"AWS.SimpleQueueService.{name}", name)


NO_SUCH_QUEUE = ErrorType("AWS.SimpleQueueService.NonExistentQueue", "QueueDoesNotExist")
QUEUE_EXISTS = ErrorType("QueueAlreadyExists", "QueueNameExists")
INVALID_ATTRIBUTE_NAME = ErrorType("InvalidAttributeName", "InvalidAttributeName")
INVALID_ATTRIBUTE_VALUE = ErrorType("InvalidAttributeValue", "InvalidAttributeValue")
INVALID_CONTENTS = ErrorType("InvalidMessageContents", "InvalidMessageContents")
INVALID_HANDLE = ErrorType("ReceiptHandleIsInvalid", "ReceiptHandleIsInvalid", 404, "message_not_found")
NO_SUCH_RESOURCE = ErrorType("ResourceNotFoundException", "ResourceNotFoundException", 404, "topic_not_found")
OVER_LIMIT = ErrorType("OverLimit", "OverLimit", 403)
UNSUPPORTED = _prefixed("UnsupportedOperation")
EMPTY_BATCH = _prefixed("EmptyBatchRequest")
TOO_MANY_ENTRIES = _prefixed("TooManyEntriesInBatchRequest")
INVALID_ENTRY_ID = _prefixed("InvalidBatchEntryId")
ENTRY_IDS_NOT_DISTINCT = _prefixed("BatchEntryIdsNotDistinct")
BATCH_TOO_LONG = _prefixed("BatchRequestTooLong")

_BY_NATIVE_CODE = {
    "topic_not_found": NO_SUCH_QUEUE,
    "consumer_not_found": NO_SUCH_QUEUE,
    "operation_unknown": UNSUPPORTED,
}


def type_of(error: FalconQError) -> ErrorType:
    if isinstance(error, AwsError):
        return INVALID_CONTENTS if isinstance(error, LoneSurrogateError) else error.kind
    return _BY_NATIVE_CODE.get(error.code.code) or type_of_status(error.code.status)


def text_of(error: FalconQError, *, is_query: bool) -> str:
    if type_of(error) is NO_SUCH_QUEUE:
        return f"The specified queue does not exist{' for this wsdl version' if is_query else ''}."
    if error.code.code == "other_shard":
        first, second = (queue_name(str(error.details[name])) for name in ("topic", "other"))
        return (
            f"The queues {first} and {second} live in different shards, and neither can move by itself. An operator "
            "can bring them together with 'falconq shard move'."
        )
    return error.message


def no_such_queue(arn_parameter: str = "") -> AwsError:
    """Returns the error for a missing queue. Amazon uses a different one if a parameter names the queue by its ARN."""
    if not arn_parameter:
        return AwsError(NO_SUCH_QUEUE, "The specified queue does not exist.")
    text = f"The resource that you specified for the {arn_parameter} parameter doesn't exist."
    return AwsError(NO_SUCH_RESOURCE, text)
