"""Reads CloudEvents 1.0 in structured mode, in binary mode and in batches.

Rules:
- The formats follow https://github.com/cloudevents/spec, v1.0.2: HTTP binding and JSON format.
- An event becomes the same message in each mode: its data is the message, its attributes are the message's headers,
  named as in binary mode.
- Source and id form the idempotency key, so an event is appended once; an atomic batch has one key, built from all of
  its events.
- `partitionkey` sets the partition key, `falconqpriority` the level, `falconqdelayms` and `falconqttlms` the timing,
  and `falconqkeepoutcomems` how long the outcome is kept.
"""

import re
from base64 import b64decode
from collections.abc import Mapping, Sequence
from dataclasses import replace
from hashlib import blake2b
from urllib.parse import unquote

import msgspec

from falconq_cluster.common.errors import FalconQError, bad_field, quoted
from falconq_cluster.server.broker.api.publish import Options, PublishBatch
from falconq_cluster.server.gateway.declarations import Number
from falconq_cluster.server.gateway.parsing.fields import media_type
from falconq_cluster.server.gateway.parsing.json_bounds import depth_exceeds
from falconq_cluster.server.gateway.parsing.publish import (
    HEADER_COUNT_MAX,
    HEADER_VALUE_CHARS_MAX,
    PARTITION_KEY_CHARS_MAX,
    repeated_name,
)
from falconq_cluster.server.gateway.parsing.query import read_number
from falconq_cluster.server.gateway.parsing.raw import DELAY, KEEP, TTL, Timing, level_of_text, raw_message

CLOUDEVENT = "application/cloudevents"
CLOUDEVENT_JSON = "application/cloudevents+json"
CLOUDEVENT_BATCH_JSON = "application/cloudevents-batch+json"
PREFIX = "ce-"
SPECVERSION = "1.0"
REQUIRED = ("specversion", "id", "source", "type")
PRIORITY = "falconqpriority"
PARTITION_KEY = "partitionkey"
DELAY_ATTRIBUTE = replace(
    DELAY, name="falconqdelayms", text="Delay before the event can be delivered, in ms; default 0."
)
KEEP_ATTRIBUTE = replace(KEEP, name="falconqkeepoutcomems", text="How long the outcome is kept, in ms; default 0.")
TTL_ATTRIBUTE = replace(TTL, name="falconqttlms", text="Time to live of the event, in ms; default: no limit.")
"""These attributes also accept digit strings, because a year in ms exceeds CloudEvents' 32-bit integers (2.4.1)."""
DATA, DATA_BASE64, DATA_TYPE = "data", "data_base64", "datacontenttype"
_TEXT = {"type": "string", "minLength": 1, "maxLength": 256}
_TYPES = ("string", "integer", "boolean", "null")
"""JSON types of attributes (section 2.4.1); null means absent."""
_INTEGER_MAX = 2**31 - 1


def _number_schema(number: Number) -> dict[str, object]:
    """Schema of a 32-bit integer or a string of digits."""
    integer = {"type": ["integer", "null"], "minimum": number.least, "maximum": _INTEGER_MAX}
    return {"description": number.text, "anyOf": [integer, {"type": "string", "pattern": "^[0-9]{1,19}$"}]}


STRUCTURED_SCHEMA: dict[str, object] = {
    "type": "object",
    "description": "A CloudEvent in the JSON format; attributes not listed here are kept too.",
    "required": list(REQUIRED),
    "properties": {
        "specversion": {"const": SPECVERSION, "description": "Version of CloudEvents."},
        "id": {"description": "Event id, unique within its source.", **_TEXT},
        "source": {"description": "Source of the event: a URI reference.", **_TEXT},
        "type": {"description": "Type of the event.", **_TEXT},
        DATA: {"description": "Event data: any JSON."},
        DATA_BASE64: {
            "description": "Event data in base64, instead of `data`.",
            "type": ["string", "null"],
            "contentEncoding": "base64",
        },
        "time": {"description": "Time of the event, by RFC 3339.", "type": ["string", "null"], "format": "date-time"},
        PARTITION_KEY: {"description": "Partition key of the message.", **_TEXT, "type": list(_TYPES)},
        PRIORITY: {"description": "Priority level, by name or number.", "type": list(_TYPES)},
        **{name.name: _number_schema(name) for name in (DELAY_ATTRIBUTE, TTL_ATTRIBUTE, KEEP_ATTRIBUTE)},
    },
    "patternProperties": {
        # Every attribute but the data; a listed attribute must match both schemas.
        f"^(?!{DATA}$)[a-z0-9]{{1,100}}$": {
            "type": list(_TYPES),
            "maxLength": HEADER_VALUE_CHARS_MAX,
            "minimum": -_INTEGER_MAX - 1,
            "maximum": _INTEGER_MAX,
        }
    },
    "additionalProperties": False,
    "maxProperties": HEADER_COUNT_MAX - 1,
}
EXAMPLE = {"specversion": SPECVERSION, "id": "17", "source": "/till/4", "type": "order.placed", DATA: {"order": 17}}

UNTIMED = Timing()

_NAME = re.compile(r"[a-z0-9]{1,100}", re.ASCII)
"""The allowed form of an attribute's name. CloudEvents recommends at most 20 characters, but allows more."""
_TIME = re.compile(r"\d{4}-\d\d-\d\d[Tt]\d\d:\d\d:\d\d(\.\d+)?([Zz]|[+-]\d\d:\d\d)", re.ASCII)
_QUOTED = re.compile(r'"(?:[^"\\]|\\.)*+"')
_ESCAPED = re.compile(r"\\(.)")
_DIGEST_BYTES = 16
_KEY_PREFIX = "ce "
"""The prefix of events' idempotency keys. An `Idempotency-Key` header can't contain a space, so the two never clash."""

_event_decoder: msgspec.json.Decoder[dict[str, msgspec.Raw]] = msgspec.json.Decoder(dict[str, msgspec.Raw])
_value_decoder: msgspec.json.Decoder[str | bool | int | None] = msgspec.json.Decoder(str | bool | int | None)
_raw_decoder: msgspec.json.Decoder[msgspec.Raw] = msgspec.json.Decoder(msgspec.Raw)
_encoder = msgspec.json.Encoder()


def check_structured(content_type: str, wanted: str) -> None:
    """Raises: unsupported_media_type unless the content type is `wanted` in UTF-8."""
    kind, *parameters = (part.strip().lower() for part in content_type.split(";"))
    charsets = [part.partition("=")[2].strip('"') for part in parameters if part.startswith("charset=")]
    if kind != wanted or any(charset not in ("utf-8", "utf8") for charset in charsets):
        message = f"Content-Type is {quoted(content_type)}; this route accepts events as '{wanted}' in UTF-8"
        raise FalconQError("unsupported_media_type", message)


def refuse_key(keys: Sequence[str]) -> None:
    """Raises: bad_request if there is an `Idempotency-Key`."""
    if keys:
        raise bad_field("Idempotency-Key", "source and id are the key of an event; leave 'Idempotency-Key' out")


def binary_attributes(headers: Sequence[tuple[str, str]]) -> dict[str, str]:
    """Returns the attributes in `ce-` headers, or none unless at least one required attribute is present.

    Raises: bad_request for a repeated or undecodable header (HTTP binding section 3.1.3.2).
    """
    if not any(name.lower().removeprefix(PREFIX) in REQUIRED for name, _ in headers):
        return {}
    attributes: dict[str, str] = {}
    for header, value in headers:
        name = header.lower().removeprefix(PREFIX)
        if name in attributes:
            raise bad_field(header, f"header '{header}' appears more than once; give it one value")
        if name in (DATA, DATA_BASE64, DATA_TYPE):
            raise bad_field(
                header, f"header '{header}' is not allowed: the body is the data and 'Content-Type' its type"
            )
        try:
            attributes[name] = unquote(_without_quotes(value), errors="strict")
            attributes[name].encode()
        except UnicodeError as error:
            raise bad_field(header, f"header '{header}' is not UTF-8 once percent-decoded") from error
    return attributes


def _without_quotes(value: str) -> str:
    """Unescapes a header value that is one quoted string (RFC 9110, 5.6.4), as older senders write it."""
    return _ESCAPED.sub(r"\1", value[1:-1]) if _QUOTED.fullmatch(value) else value


def read_binary(
    batch: PublishBatch, attributes: Mapping[str, str], body: bytes, depth_max: int, timing: Timing = UNTIMED
) -> None:
    """Adds an event in binary mode to the batch. Raises: bad_request."""
    content_type = attributes.get(DATA_TYPE, "")
    message, encoding = body or b"null", None
    # Without a content type, a body that is valid JSON is treated as JSON, as the CloudEvents SDKs do by default.
    if body and (is_json(content_type) if content_type else _is_json_text(body)):
        _check_json(body, depth_max)
    elif body:
        message, how = raw_message(body, content_type)
        encoding = how.get("encoding")
    _add(batch, attributes, message, encoding, timing)


def read_structured(batch: PublishBatch, data: bytes, depth_max: int, timing: Timing = UNTIMED) -> None:
    """Adds an event in the JSON format to the batch. Raises: bad_request."""
    try:
        event = _event_decoder.decode(data)
        data.decode()
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        text = str(error).removeprefix("JSON is malformed: ")[:200]
        raise FalconQError("bad_request", f"the event is not a JSON object: {text}") from error
    if depth_exceeds(data, depth_max):
        raise FalconQError("bad_request", f"the event is nested deeper than {depth_max} levels; flatten it")
    _check_count(len(event) - len({DATA, DATA_BASE64} & event.keys()))
    if repeated_name(data, {name: bytes(value) for name, value in event.items()}) is not None:
        raise FalconQError("bad_request", "the event has a name more than once; give it one value")
    content, base64 = event.pop(DATA, None), event.pop(DATA_BASE64, None)
    attributes = {name: value for name, raw in event.items() if (value := _text(name, bytes(raw))) is not None}
    if content is not None and base64 is not None:
        raise bad_field(DATA, f"the event has both '{DATA}' and '{DATA_BASE64}'; give one of them")
    if base64 is not None and bytes(base64) != b"null":
        _add(batch, attributes, _checked_base64(bytes(base64)), "base64", timing)
    else:
        _add(batch, attributes, b"null" if content is None else bytes(content), None, timing)


def batch_key(batch: PublishBatch) -> str:
    """Returns the idempotency key of an atomic batch of events: a hash of their keys in their order.

    Raises: bad_request if an event occurs twice, because it can be appended only once.
    """
    keys = [options.idempotency_key for options in batch.options.values()]
    first: dict[str | None, int] = {}
    for index, key in enumerate(keys):
        if first.setdefault(key, index) != index:
            text = f"it has the source and id of message {first[key]}, and an atomic batch may have each event once"
            raise bad_field("id", text).at_place(index)
    return f"ces {blake2b(_encoder.encode(keys), digest_size=_DIGEST_BYTES).hexdigest()}"


def _is_json_text(body: bytes) -> bool:
    try:
        _raw_decoder.decode(body)
        body.decode()
    except msgspec.MsgspecError, ValueError, RecursionError:
        return False
    return True


def error_of_event(error: FalconQError, key: str | None) -> FalconQError:
    """Rewords a `key_reused` error to speak of the event's source and id, because clients never see the derived key."""
    if error.code.code != "key_reused" or key is None or not key.startswith(_KEY_PREFIX):
        return error
    text = error.message.replace(f"idempotency key {key!r} was", "source and id of the event were")
    return FalconQError(error.code.code, text, details=error.details)


def _time_of(attributes: Mapping[str, str], attribute: Number, header: Number, in_header: int | None) -> int:
    """Returns the attribute's value, or else the header's, or else 0. Raises: bad_request if they differ."""
    text = attributes.get(attribute.name)
    own = None if text is None else read_number(text, attribute)
    if own is not None and in_header is not None and own != in_header:
        names = f"header '{header.name}' is {in_header} and attribute '{attribute.name}' is {own}"
        raise bad_field(header.name, f"{names}; give one of them")
    return (in_header if own is None else own) or 0


def _add(
    batch: PublishBatch, attributes: Mapping[str, str], message: bytes, encoding: str | None, timing: Timing
) -> None:
    _check(attributes)
    key = attributes.get(PARTITION_KEY)
    if key is not None and not 1 <= len(key) <= PARTITION_KEY_CHARS_MAX:
        raise bad_field(
            PARTITION_KEY, f"'{PARTITION_KEY}' is {quoted(key)}; a key has 1 to {PARTITION_KEY_CHARS_MAX} characters"
        )
    # The order is fixed, so that a retry with reordered attributes has the same headers.
    names = [*REQUIRED, *sorted(name for name in attributes if name not in (*REQUIRED, DATA_TYPE))]
    headers = {f"{PREFIX}{name}": attributes[name] for name in names}
    if DATA_TYPE in attributes:
        headers["contentType"] = attributes[DATA_TYPE]
    if encoding is not None:
        headers["encoding"] = encoding
    options = Options(
        delay_ms=_time_of(attributes, DELAY_ATTRIBUTE, DELAY, timing.delay_ms),
        ttl_ms=_time_of(attributes, TTL_ATTRIBUTE, TTL, timing.ttl_ms),
        due_ms=timing.due_ms,
        expires_ms=timing.expires_ms,
        keep_outcome_ms=_time_of(attributes, KEEP_ATTRIBUTE, KEEP, timing.keep_outcome_ms),
        idempotency_key=_key(attributes),
    )
    batch.add(message, level_of_text(attributes.get(PRIORITY)), key, _encoder.encode(headers), options)


def _key(attributes: Mapping[str, str]) -> str:
    """Returns the idempotency key of an event, which is a hash of its source and id."""
    both = _encoder.encode((attributes["source"], attributes["id"]))
    return f"{_KEY_PREFIX}{blake2b(both, digest_size=_DIGEST_BYTES).hexdigest()}"


def is_event(attributes: Mapping[str, str]) -> bool:
    """Whether these are the attributes of a valid event."""
    try:
        _check(attributes)
    except FalconQError:
        return False
    return True


def _check(attributes: Mapping[str, str]) -> None:
    for name in REQUIRED:
        if not attributes.get(name):
            raise bad_field(
                name, f"an event needs a value for the attribute '{name}'; as a header it is '{PREFIX}{name}'"
            )
    if attributes["specversion"] != SPECVERSION:
        text = f"'specversion' is {quoted(attributes['specversion'])}; the supported version is '{SPECVERSION}'"
        raise bad_field("specversion", text)
    _check_count(len(attributes))
    for name, value in attributes.items():
        _check_name(name)
        if len(value) > HEADER_VALUE_CHARS_MAX:
            raise bad_field(
                name, f"attribute '{name}' has {len(value)} characters; at most {HEADER_VALUE_CHARS_MAX} are kept"
            )
    time = attributes.get("time")
    if time is not None and _TIME.fullmatch(time) is None:
        raise bad_field("time", f"'time' is {quoted(time)}; write an RFC 3339 time such as 2026-01-31T12:00:00Z")


def _check_name(name: str) -> None:
    if _NAME.fullmatch(name) is None:
        raise bad_field(name[:100], f"an attribute is named {quoted(name)}; names have 1 to 100 of a-z and 0-9")


def _check_count(count: int) -> None:
    if count > HEADER_COUNT_MAX - 2:
        raise bad_field("body", f"an event has {count} attributes; at most {HEADER_COUNT_MAX - 2} are kept")


def _text(name: str, raw: bytes) -> str | None:
    """Returns an attribute's value as canonical text (CloudEvents section 2.4.1), or None for null."""
    _check_name(name)
    try:
        value = _value_decoder.decode(raw)
    except msgspec.MsgspecError as error:
        raise bad_field(
            name[:100], f"attribute {quoted(name)} must be a string, a boolean or a whole number: {error}"
        ) from error
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int) and not -_INTEGER_MAX - 1 <= value <= _INTEGER_MAX:
        raise bad_field(name[:100], f"attribute {quoted(name)} is {value}; whole numbers have 32 bits")
    return None if value is None else str(value)


def is_json(content_type: str) -> bool:
    """Whether the content type means JSON."""
    kind = media_type(content_type)
    return kind in ("application/json", "text/json") or kind.endswith("+json")


def _check_json(data: bytes, depth_max: int) -> None:
    try:
        msgspec.json.decode(data, type=msgspec.Raw)
        data.decode()
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        text = str(error).removeprefix("JSON is malformed: ")[:200]
        raise FalconQError("bad_request", f"the data is not valid JSON, as its Content-Type says: {text}") from error
    if depth_exceeds(data, depth_max):
        raise FalconQError("bad_request", f"the data is nested deeper than {depth_max} levels; flatten it")


def _checked_base64(raw: bytes) -> bytes:
    try:
        b64decode(msgspec.json.decode(raw, type=str), validate=True)
    except (msgspec.MsgspecError, ValueError) as error:
        raise bad_field(DATA_BASE64, f"'{DATA_BASE64}' must be a string in base64: {error}") from error
    return raw
