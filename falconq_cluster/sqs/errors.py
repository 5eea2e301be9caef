"""The errors of Amazon SQS, and which of them stands for each error of the broker."""

from __future__ import annotations

from falconq_cluster.aws.errors import AwsError, ErrorType, type_of_status
from falconq_cluster.aws.json_protocol import LoneSurrogateError
from falconq_cluster.errors import FalconQError, quoted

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


def no_such_queue(name: str, kind: ErrorType = NO_SUCH_QUEUE) -> AwsError:
    return AwsError(kind, f"the queue {quoted(name)} does not exist")
