"""Validation of publish bodies and request headers.

Rules:
- Names and numbers are valid after this step; unknown, repeated or ambiguous fields are refused by name.
- A message's JSON bytes are kept unchanged.
- Checks that need the topic's configuration are left to the broker.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Annotated

import msgspec

from falconq_cluster.errors import QUOTED_CHARS_MAX, FalconQError, bad_field, quoted
from falconq_cluster.gateway.declarations import IDEMPOTENCY_KEY, NAME_SCHEMA, NUMBER_MAX, PARTITION_MAX, Text, describe
from falconq_cluster.gateway.parsing.fields import read_name
from falconq_cluster.gateway.parsing.json_bounds import depth_exceeds
from falconq_cluster.machine.operations.delayed.scheduled import DELAY_MS_MAX

PARTITION_KEY_CHARS_MAX = 256
HEADER_COUNT_MAX = 64
HEADER_NAME_CHARS_MAX = 128
HEADER_VALUE_CHARS_MAX = 4096
SEQUENCE_MAX = 2**53 - 1
"""The largest integer that every JSON reader keeps exact (RFC 8259 section 6)."""
IDEMPOTENCY_KEY_CHARS_MAX = 256
_COUNTED_BYTES = 4096
"""Up to this body size, counting each field name is faster than parsing from name to name."""
_NAME_QUOTES = 2
"""Quotes around a field's name."""
_PAIR_QUOTES = 4
"""Quotes around one header's name and value."""

_FIELD_OF_ERROR = re.compile(r"`\$\.(\w+)")
_UNKNOWN_FIELD = re.compile(r"unknown field `(.*)`$", re.DOTALL)
_MISSING_FIELD = re.compile(r"missing required field `(\w+)`")
_KEY = re.compile(IDEMPOTENCY_KEY.pattern, re.ASCII)
_STRING = rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"'
_NAME_AND_COLON = re.compile(rb"[ \t\r\n]*(" + _STRING + rb")[ \t\r\n]*:[ \t\r\n]*", re.DOTALL)
_SCALAR = re.compile(_STRING + rb"|[^ \t\r\n,}]+", re.DOTALL)
_AFTER_VALUE = re.compile(rb"[ \t\r\n]*[,}]")


class ProducerBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """Producer id and sequence number of a message; each sequence is appended once."""

    id: Annotated[str, describe("Producer name, unique in the topic.", pattern=NAME_SCHEMA["pattern"])]
    sequence: Annotated[int, describe("Sequence number: 1, 2, 3 … in each topic."), msgspec.Meta(ge=1, le=SEQUENCE_MAX)]


class PublishBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """One message to publish."""

    message: Annotated[msgspec.Raw, describe("Message body: any JSON, kept byte for byte.")]
    priority: Annotated[
        str | Annotated[int, msgspec.Meta(ge=0, le=PARTITION_MAX)] | None,
        describe("Priority level, by name or number; higher numbers are more urgent; default: the least urgent."),
    ] = None
    partition_key: Annotated[
        Annotated[str, msgspec.Meta(min_length=1, max_length=PARTITION_KEY_CHARS_MAX)] | None,
        describe("Messages with the same key go to the same partition; default: partitions take turns."),
    ] = msgspec.field(name="partitionKey", default=None)
    partition: Annotated[
        Annotated[int, msgspec.Meta(ge=0, le=PARTITION_MAX)] | None,
        describe("Partition number; not allowed with `partitionKey`, which `/topic/{topic}/publish` ignores then."),
    ] = msgspec.field(name="partitionID", default=None)
    headers: Annotated[
        msgspec.Raw,
        describe(
            "Message headers, returned on delivery.",
            type=["object", "null"],
            maxProperties=HEADER_COUNT_MAX,
            propertyNames={"minLength": 1, "maxLength": HEADER_NAME_CHARS_MAX},
            additionalProperties={"type": "string", "maxLength": HEADER_VALUE_CHARS_MAX},
        ),
    ] = msgspec.field(default_factory=msgspec.Raw)
    producer: Annotated[
        msgspec.Raw,
        describe(
            "Producer and sequence for deduplication; not allowed with an `Idempotency-Key`.",
            anyOf=[{"$ref": "#/components/schemas/ProducerBody"}, {"type": "null"}],
        ),
    ] = msgspec.field(default_factory=msgspec.Raw)
    delay_ms: Annotated[
        Annotated[int, msgspec.Meta(ge=0, le=DELAY_MS_MAX)] | None,
        describe("Delay before the message enters its level, in ms; default 0; not allowed with `expectedLastOffset`."),
    ] = msgspec.field(name="delayMs", default=None)
    ttl_ms: Annotated[
        Annotated[int, msgspec.Meta(ge=1, le=DELAY_MS_MAX)] | None,
        describe("Time to live, counted from when the message enters its level, in ms; default: no limit."),
    ] = msgspec.field(name="ttlMs", default=None)
    due_at: Annotated[
        str | None,
        describe(
            "When the message enters its level; a past time means at once; instead of `delayMs`.", format="date-time"
        ),
    ] = msgspec.field(name="dueAt", default=None)
    expires_at: Annotated[str | None, describe("When the message expires; instead of `ttlMs`.", format="date-time")] = (
        msgspec.field(name="expiresAt", default=None)
    )
    expected_last_offset: Annotated[
        Annotated[int, msgspec.Meta(ge=-1, le=NUMBER_MAX)] | None,
        describe(
            "Append only if this is the last offset of `partitionID`, which is then required; -1: empty partition."
        ),
    ] = msgspec.field(name="expectedLastOffset", default=None)


_FIELD_TOKENS = tuple(f'"{name}"'.encode() for name in PublishBody.__struct_encode_fields__)
_publish_decoder = msgspec.json.Decoder(PublishBody)
_name_decoder = msgspec.json.Decoder(str)
_producer_decoder = msgspec.json.Decoder(ProducerBody)
_headers_decoder: msgspec.json.Decoder[dict[str, str]] = msgspec.json.Decoder(dict[str, str])


def read_idempotency_key(values: Sequence[str]) -> str | None:
    """The key of the `Idempotency-Key` header; None without the header. Raises: bad_request.

    `"a"` and `a` are one key, because the header's draft standard quotes it and most clients do not.
    """
    if not values:
        return None
    if len(values) > 1:
        raise bad_field("Idempotency-Key", "header 'Idempotency-Key' is there more than once; give it one value")
    key = values[0]
    if len(key) > 2 and key[0] == key[-1] == '"':  # noqa: PLR2004
        key = key[1:-1]
    if _KEY.fullmatch(key) is None:
        raise bad_field(
            "Idempotency-Key",
            f"header 'Idempotency-Key' is {quoted(values[0])}; a key has 1 to {IDEMPOTENCY_KEY_CHARS_MAX} visible "
            "ASCII characters and no space, such as a UUID",
        )
    return key


def read_producer(raw: bytes) -> tuple[str, int] | None:
    """(id, sequence) of the publish body's `producer`, None without one. Raises: bad_request, unknown_field."""
    if raw in (b"", b"null"):
        return None
    try:
        producer = _producer_decoder.decode(raw)
    except msgspec.ValidationError as error:
        code = "unknown_field" if "unknown field" in str(error) else "bad_request"
        text = str(error).replace("`", "'")
        raise bad_field("producer", f'field \'producer\' is {{"id": …, "sequence": 1 …}}: {text}', code=code) from error
    if repeated_name(raw, {}) is not None:
        raise bad_field("producer", "field 'producer' has a name more than once; give it one value")
    return read_name(producer.id, "producer.id"), producer.sequence


def read_publish(data: bytes, *, depth_max: int) -> PublishBody:
    """The publish body; its headers are a JSON object of strings or empty. Raises: bad_request, unknown_field."""
    if not data:
        raise FalconQError(
            "bad_request", 'the body is empty; send JSON such as {"message": "hello", "priority": "high"}'
        )
    try:
        body = _publish_decoder.decode(data)
        if not data.isascii():
            data.decode()  # The decoder keeps the message raw and has not checked its encoding.
    except msgspec.ValidationError as error:
        raise _explain(str(error)) from error
    except UnicodeDecodeError as error:
        raise _not_utf8(error) from error
    except msgspec.DecodeError as error:
        raise _not_json(data, error) from error
    except RecursionError as error:
        raise FalconQError("bad_request", f"the body is nested deeper than {depth_max} levels; flatten it") from error
    if depth_exceeds(data, depth_max):
        raise FalconQError("bad_request", f"the body is nested deeper than {depth_max} levels; flatten it")
    _refuse_repeated_fields(data, body)
    check_headers(bytes(body.headers))
    return body


def _not_utf8(error: UnicodeDecodeError) -> FalconQError:
    return FalconQError("bad_request", f"the body is not UTF-8: {error.reason} at byte {error.start}")


def _not_json(data: bytes, error: msgspec.DecodeError) -> FalconQError:
    """Reports invalid UTF-8 as such: msgspec words that error differently from 0.23 on."""
    try:
        data.decode()
    except UnicodeDecodeError as wrong:
        return _not_utf8(wrong)
    return FalconQError("bad_request", f"the body is not valid JSON: {str(error).removeprefix('JSON is malformed: ')}")


def _explain(error: str) -> FalconQError:
    """Turns the decoder's message into an error that names the field."""
    if match := _UNKNOWN_FIELD.search(error):
        known = ", ".join(PublishBody.__struct_encode_fields__)
        name = match[1]
        text = f"field {quoted(name)} is not known; known here: {known}"
        return bad_field(name[:QUOTED_CHARS_MAX], text, code="unknown_field")
    if match := _MISSING_FIELD.search(error):
        return bad_field(match[1], f"field '{match[1]}' is missing; the body needs at least {{\"message\": …}}")
    what, _, _ = error.partition(" - at ")
    what = what.replace("`", "").replace("Expected", "expected", 1)
    if match := _FIELD_OF_ERROR.search(error):
        return bad_field(match[1], f"field '{match[1]}' is not right: {what}")
    return FalconQError("bad_request", f'the body is not right: {what}; send {{"message": …}}')


def _refuse_repeated_fields(data: bytes, body: PublishBody) -> None:
    """Raises: bad_request if a field of the body is repeated; repeats inside the message are allowed."""
    if data.count(b'"') - bytes(body.message).count(b'"') == _NAME_QUOTES:
        return  # The only name is that of the message, as in most bodies.
    if len(data) <= _COUNTED_BYTES and max(map(data.count, _FIELD_TOKENS)) <= 1 and b"\\u" not in data:
        return  # A repeated field would be counted twice, unless it was written with escapes.
    raw = (("message", body.message), ("headers", body.headers), ("producer", body.producer))
    name = repeated_name(data, {name: bytes(value) for name, value in raw if bytes(value)})
    if name is not None:
        raise bad_field(name, f"field '{name}' is there more than once; give it one value")


def repeated_name(data: bytes, values: Mapping[str, bytes]) -> str | None:
    """The first repeated name found in a valid JSON object, None without one.

    `values` has the last value, byte for byte, of each name whose value may be an object or array, so that these are
    skipped without parsing. A value that differs from it is not the last one of its name.
    """
    names: set[str] = set()
    position = data.index(b"{") + 1
    while found := _NAME_AND_COLON.match(data, position):
        name = _name_decoder.decode(found[1])
        if name in names:
            return name
        names.add(name)
        position, value = found.end(), values.get(name)
        if value is None and (scalar := _SCALAR.match(data, position)):
            value = scalar[0]
        if value is None or not data.startswith(value, position):
            return name
        after = _AFTER_VALUE.match(data, position + len(value))
        if after is None:
            return name  # The last value is only the prefix of a longer number here.
        position = after.end()
    return None


def check_headers(raw: bytes) -> None:
    """Raises: bad_request, unless this valid JSON is null, or an object of strings within the limits."""
    if raw in (b"", b"null"):
        return
    quote_count = raw.replace(b"\\\\", b"").replace(b'\\"', b"").count(b'"')
    if quote_count > HEADER_COUNT_MAX * _PAIR_QUOTES:  # First: decoding 300,000 names would block the loop for 0.2 s.
        count = -(-quote_count // _PAIR_QUOTES)
        raise bad_field("headers", f"field 'headers' has {count} names; at most {HEADER_COUNT_MAX} are kept")
    try:
        headers = _headers_decoder.decode(raw)
    except msgspec.ValidationError as error:
        raise bad_field("headers", f"field 'headers' is an object of strings: {error}") from error
    if len(headers) * _PAIR_QUOTES != quote_count:
        raise bad_field("headers", "field 'headers' has a name more than once; give it one value")
    for name, value in headers.items():
        if not 1 <= len(name) <= HEADER_NAME_CHARS_MAX or len(value) > HEADER_VALUE_CHARS_MAX:
            raise bad_field(
                "headers",
                f"header {quoted(name)} is too long; a name has 1 to {HEADER_NAME_CHARS_MAX} characters, "
                f"a value up to {HEADER_VALUE_CHARS_MAX}",
            )


TRACEPARENT = Text(
    name="traceparent",
    text="Trace of the message, by W3C Trace Context; returned among its headers; an invalid one is ignored.",
)

_TRACEPARENT = re.compile(
    r"(?!ff)(?P<version>[0-9a-f]{2})-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(?P<more>-[0-9a-zA-Z_.-]{0,100})?",
    re.ASCII,
)


def read_traceparent(values: Sequence[str]) -> str | None:
    """The `traceparent` header; None if it is absent, repeated or invalid."""
    match = _TRACEPARENT.fullmatch(values[0].strip()) if len(values) == 1 else None
    if match is None or (match["version"] == "00" and match["more"] is not None):
        return None
    return match[0]
