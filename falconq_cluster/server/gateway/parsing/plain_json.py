"""Splits JSON without an envelope into messages: one value, the elements of an array, or one value on each line."""

import asyncio
from itertools import batched

import msgspec

from falconq_cluster.common.errors import FalconQError, bad_field, quoted
from falconq_cluster.server.gateway.declarations import JSONL, NDJSON
from falconq_cluster.server.gateway.parsing.batch import check_count
from falconq_cluster.server.gateway.parsing.bodies import body_text, too_deep, utf8_body
from falconq_cluster.server.gateway.parsing.cloudevents import is_json
from falconq_cluster.server.gateway.parsing.fields import FORM
from falconq_cluster.server.gateway.parsing.json_bounds import check_large, depth_exceeds, split_array, split_lines
from falconq_cluster.server.gateway.parsing.raw import DEFAULT_TYPES, starts_like_json

LINE_TYPES = (NDJSON, JSONL, "application/ndjson")
LINES_PER_ITERATION = 1_000
"""Validating this many lines takes about 1 ms."""
_WHITE_SPACE = b" \t\r\n"
_ADVICE = "send one JSON value, an array, or one value on each line"

_decode = msgspec.json.Decoder(msgspec.Raw).decode


async def split_plain(body: bytes, kind: str, *, count_max: int, depth_max: int) -> list[bytes]:
    """Returns the messages of a body with the media type `kind`. Raises: bad_request, unsupported_media_type."""
    _check_type(body, kind)
    body = utf8_body(body)
    if not body.isascii():
        body_text(body)  # The decoder keeps each message raw, and does not check its encoding.
    is_array = kind not in LINE_TYPES and body.lstrip(_WHITE_SPACE).startswith(b"[")
    # Like an envelope, an array takes one level, so that every route stores messages of the same depth.
    await _check_depth(body, depth_max if is_array else depth_max - 1)
    if is_array:
        messages = await split_array(body, count_max, advice=_ADVICE)
    elif kind in LINE_TYPES or _has_more_values(body):
        messages = await _valid_lines(body, count_max)
    else:
        messages = [_single(body)]
    check_count(len(messages), count_max)
    return messages


def _check_type(body: bytes, kind: str) -> None:
    """Many senders can't name a type, so a library's default is accepted for an object or an array."""
    if is_json(kind) or kind in LINE_TYPES or (kind in (*DEFAULT_TYPES, FORM) and starts_like_json(body)):
        return
    text = (
        f"Content-Type is {quoted(kind)}, and a stream takes only JSON; send 'Content-Type: application/json', or "
        "publish other bodies to /v1/topics/TOPIC/messages"
    )
    raise FalconQError("unsupported_media_type", text)


async def _check_depth(body: bytes, depth_max: int) -> None:
    if depth_exceeds(body, await check_large(body, depth_max)):
        raise too_deep(depth_max)


def _has_more_values(body: bytes) -> bool:
    """Whether something follows the first JSON value, as when a shipper labels lines as JSON. Raises: bad_request."""
    try:
        _decode(body)
    except (msgspec.DecodeError, RecursionError) as error:
        if "trailing characters" not in str(error):
            raise _not_json("the body", error) from error
        return True
    return False


def _single(body: bytes) -> bytes:
    """An object keeps even the white space around it, because a webhook's signature covers that too."""
    value = body.strip(_WHITE_SPACE)
    return body if value.startswith(b"{") else value


async def _valid_lines(body: bytes, count_max: int) -> list[bytes]:
    messages: list[bytes] = []
    for lines in batched(await split_lines(body, count_max), LINES_PER_ITERATION, strict=False):
        try:
            for line in lines:
                _decode(line)
                messages.append(line.strip(_WHITE_SPACE))
        except (msgspec.DecodeError, RecursionError) as error:
            raise _not_json("its line", error).at_place(len(messages)) from error
        await asyncio.sleep(0)
    return messages


def _not_json(what: str, error: Exception) -> FalconQError:
    reason = str(error).removeprefix("JSON is malformed: ")
    return bad_field("body", f"{what} is not valid JSON: {reason}; {_ADVICE}")
