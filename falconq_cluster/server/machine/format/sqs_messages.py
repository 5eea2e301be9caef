"""How the system attributes of an SQS message are stored among its headers.

The names of these headers contain a colon, which SQS forbids in message attributes, so the two never collide. A header
is present only if its value can't be derived from the record, so a plain message has none. Such headers are dropped
from a publish outside SQS. Release 0.2.0 still stored them, so every reader must tolerate any text in them.
"""

from collections.abc import Mapping
from hashlib import blake2b

PREFIX = "sqs:"
MESSAGE_ID = PREFIX + "id"
SENT_MS = PREFIX + "sent"
SENDER = PREFIX + "sender"
DEDUPLICATION_ID = PREFIX + "deduplication-id"
TRACE = PREFIX + "trace"
RECEIVES = PREFIX + "receives"
"""The number of receives in the queues that the message has left as a dead letter."""
FIRST_RECEIVE_MS = PREFIX + "first-receive"
SYSTEM_HEADERS = frozenset((MESSAGE_ID, SENT_MS, SENDER, DEDUPLICATION_ID, TRACE, RECEIVES, FIRST_RECEIVE_MS))

_DIGITS_MAX = 18
_VARIANTS = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))


def message_id(seed: str, native_id: str) -> str:
    """Returns the UUID of the message with this native id, in the queue with this seed."""
    text = blake2b(f"{seed} {native_id}".encode(), digest_size=16).hexdigest()
    return f"{text[:8]}-{text[8:12]}-4{text[13:16]}-{_VARIANTS[text[16]]}{text[17:20]}-{text[20:]}"


def number_in(headers: Mapping[str, str], name: str, default: int) -> int:
    """Returns the header's value if it is a number."""
    text = headers.get(name, "")
    return int(text) if text.isascii() and text.isdigit() and len(text) <= _DIGITS_MAX else default
