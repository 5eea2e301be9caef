"""Queue names, ARNs, and the opaque texts that clients hand back: receipt handles, task handles and page tokens."""

import re
import struct
from base64 import b64decode, b64encode
from zlib import crc32

import msgspec

from falconq_cluster.common.errors import quoted
from falconq_cluster.server.machine.commands.sqs import Receipt
from falconq_cluster.server.sqs.errors import INVALID_HANDLE
from falconq_cluster.server.sqs.protocol.errors import AwsError, invalid, missing, shown

ACCOUNT = "000000000000"
DEFAULT_REGION = "us-east-1"
NAME = re.compile(r"[A-Za-z0-9_-]{1,80}")
"""The allowed form of a standard queue's name, a batch entry's id and a permission's label."""
QUEUE_NAME = re.compile(rf"{NAME.pattern}|[A-Za-z0-9_-]{{1,75}}\.fifo")

_ARN = re.compile(rf"arn:[a-z-]{{1,32}}:sqs:[\w.-]{{0,64}}:[\w-]{{0,64}}:({QUEUE_NAME.pattern})", re.ASCII)
_RECEIPT = struct.Struct(">HQIQ16s")
_RECEIPT_FORMAT = 0x0101
_CHECKSUM_BYTES = 4
_URL_SAFE = b"-_"


def check_queue_name(name: str) -> None:
    """Raises: AwsError."""
    if not QUEUE_NAME.fullmatch(name):
        rule = "use up to 80 letters, digits, '_' and '-', and end that of a FIFO queue in .fifo"
        raise invalid(f"{quoted(name)} is not a valid name for an SQS queue; {rule}")


def arn_of(queue: str, region: str) -> str:
    return f"arn:aws:sqs:{region}:{ACCOUNT}:{queue}"


def queue_of_arn(arn: object, parameter: str) -> str:
    """Returns the name in a queue's ARN, whatever its region and account. Raises: AwsError."""
    if arn is None:
        raise missing(parameter)
    name = name_in_arn(arn)
    if name is None:
        raise invalid(f"{parameter} is {quoted(str(arn))}, not an ARN like {arn_of('orders', DEFAULT_REGION)}")
    return name


def name_in_arn(arn: object) -> str | None:
    """Returns None unless the value is a queue's ARN."""
    found = _ARN.fullmatch(arn) if isinstance(arn, str) else None
    return None if found is None else found[1]


def receipt_handle(topic_number: int, partition: int, offset: int, nonce: bytes, message_id: str) -> str:
    """Encodes a receipt handle. `message_id` is the native id."""
    fields = _RECEIPT.pack(_RECEIPT_FORMAT, topic_number, partition, offset, nonce) + message_id.encode()
    return b64encode(fields + crc32(fields).to_bytes(_CHECKSUM_BYTES), _URL_SAFE).decode()


def read_receipt(handle: str, visibility_ms: int) -> tuple[Receipt, str]:
    """Returns the receipt, and its message's id. Raises: AwsError.

    The checksum keeps a damaged handle from deleting another message.
    """
    if not handle:
        raise missing("ReceiptHandle")
    data = _decoded(handle, _URL_SAFE)
    fields, checksum = data[:-_CHECKSUM_BYTES], data[-_CHECKSUM_BYTES:]
    if len(fields) < _RECEIPT.size or checksum != crc32(fields).to_bytes(_CHECKSUM_BYTES):
        raise AwsError(INVALID_HANDLE, f'The input receipt handle "{shown(handle)}" is not a valid receipt handle.')
    _, topic_number, partition, offset, nonce = _RECEIPT.unpack_from(fields)
    return Receipt(topic_number, partition, offset, nonce, visibility_ms), fields[_RECEIPT.size :].decode("latin-1")


class TaskHandle(msgspec.Struct, frozen=True, rename="camel"):
    """A move task's handle, which has the same form as Amazon's."""

    task_id: str
    source_arn: str

    def text(self) -> str:
        return b64encode(msgspec.json.encode(self)).decode()


def read_task_handle(text: str) -> TaskHandle:
    """Raises: AwsError."""
    if not text:
        raise missing("TaskHandle")
    try:
        return msgspec.json.decode(_decoded(text), type=TaskHandle)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise invalid("Value for parameter TaskHandle is invalid.") from error


def page_token(last_queue: str) -> str:
    return b64encode(f"after {last_queue}".encode()).decode()


def read_page_token(token: str) -> str:
    """Returns the name after which the page begins. Raises: AwsError."""
    word, _, name = _decoded(token).decode("latin-1").partition(" ")
    if token and (word != "after" or not QUEUE_NAME.fullmatch(name)):
        raise invalid(f"NextToken is {quoted(token)}, which no response has returned")
    return name


def _decoded(text: str, alphabet: bytes | None = None) -> bytes:
    """Decodes base64, and returns empty bytes if the text is invalid."""
    try:
        return b64decode(text, alphabet, validate=True)
    except ValueError:
        return b""
