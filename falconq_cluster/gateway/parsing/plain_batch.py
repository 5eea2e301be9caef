"""Plain messages, of which a whole batch is read at once.

Rules:
- The checks are those of single messages (`publish.read_publish`), made over the whole body.
- A batch that isn't plain or has a mistake is read again, message by message, which names the mistake.
"""

from __future__ import annotations

from typing import Annotated, cast

import msgspec

from falconq_cluster.broker.api.messages import PackedMessages
from falconq_cluster.errors import FalconQError
from falconq_cluster.gateway.declarations import PARTITION_MAX
from falconq_cluster.gateway.parsing.json_bounds import depth_exceeds
from falconq_cluster.gateway.parsing.publish import PARTITION_KEY_CHARS_MAX, check_headers
from falconq_cluster.machine.format.records import pack_bare, pack_record

BODY_BYTES_MAX = 1024 * 1024
"""Read in about 4 ms."""
HEADERS_COUNT_MAX, HEADERS_BYTES_MAX = 1_000, 131_072
"""Different headers of one batch: checked in about 4 ms."""
_STRING_QUOTES = 2
_ABSENT = msgspec.Raw()


class PlainBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True, gc=False):
    """A `PublishBody` that has nothing but a message, its priority, partition key and headers."""

    message: msgspec.Raw
    priority: str | Annotated[int, msgspec.Meta(ge=0, le=PARTITION_MAX)] | None = None
    partition_key: Annotated[str, msgspec.Meta(min_length=1, max_length=PARTITION_KEY_CHARS_MAX)] | None = (
        msgspec.field(name="partitionKey", default=None)
    )
    headers: msgspec.Raw = _ABSENT


_array_decoder = msgspec.json.Decoder(list[PlainBody])
_line_decoder = msgspec.json.Decoder(PlainBody)
_UNREADABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)


def read_plain(body: bytes, *, is_lines: bool, count_max: int, depth_max: int) -> PackedMessages | None:
    """The messages; None if they have to be read one by one."""
    if len(body) > BODY_BYTES_MAX:
        return None
    try:
        if is_lines:
            lines = body.split(b"\n", count_max)  # What has more lines is not readable then.
            bodies = [_line_decoder.decode(line) for line in lines if line]
        else:
            bodies = _array_decoder.decode(body)
        if not body.isascii():
            body.decode()
    except _UNREADABLE:
        return None
    if not 1 <= len(bodies) <= count_max or (is_lines and b"\n" in lines[-1]):
        return None
    messages = cast("list[bytes]", [each.message for each in bodies])  # Views, which are joined like bytes.
    priorities, keys = [each.priority for each in bodies], [each.partition_key for each in bodies]
    key_count = len(keys) - keys.count(None)
    named = [priority for priority in priorities if priority is not None]
    string_count = len(bodies) + len(named) + sum(isinstance(each, str) for each in named) + 2 * key_count
    headers = [None if each.headers is _ABSENT else bytes(each.headers) for each in bodies]
    given = list(filter(None, headers))
    if not _is_sound(body, b"".join(messages + given), string_count + len(given), depth_max) or not _are_valid(given):
        return None
    records = list(map(pack_record, messages, keys, headers)) if key_count or given else pack_bare(messages)
    return PackedMessages(records, priorities, keys)


def _are_valid(headers: list[bytes]) -> bool:
    """Whether all are objects within the limits, and few enough to be checked in one loop iteration."""
    distinct = set(headers)
    if b"null" in distinct or len(distinct) > HEADERS_COUNT_MAX or sum(map(len, distinct)) > HEADERS_BYTES_MAX:
        return False
    try:
        for each in distinct:
            check_headers(each)
    except FalconQError:
        return False
    return True


def read_plain_one(data: bytes, *, depth_max: int) -> tuple[bytes, str | int | None, str | None] | None:
    """(message, priority, partition key) of a single publish; None if it has more, or a mistake."""
    try:
        body = _line_decoder.decode(data)
        if not data.isascii():
            data.decode()
    except _UNREADABLE:
        return None
    message, priority, key = bytes(body.message), body.priority, body.partition_key
    string_count = 1 + (priority is not None) + isinstance(priority, str) + 2 * (key is not None)
    return (message, priority, key) if _is_sound(data, message, string_count, depth_max) else None


def _is_sound(body: bytes, messages: bytes, string_count: int, depth_max: int) -> bool:
    """Whether the body is flat enough, and has just these strings beside its messages: a repeated name is one more."""
    is_counted = body.count(b'"') - messages.count(b'"') == _STRING_QUOTES * string_count
    return is_counted and not depth_exceeds(messages, depth_max - 1)
