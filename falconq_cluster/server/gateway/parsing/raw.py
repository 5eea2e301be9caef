"""Turns a raw request body into a message, and reads the headers that carry its priority and timing.

A stored message is always JSON: UTF-8 text and forms become strings, and all other bodies base64 strings. The message's
headers `contentType` and `encoding` record the original type and the encoding.
"""

from base64 import b64encode
from codecs import BOM_UTF8
from dataclasses import dataclass

import msgspec

from falconq_cluster.common.errors import FalconQError, bad_field
from falconq_cluster.server.gateway.declarations import Number, Text
from falconq_cluster.server.gateway.http.routing import Request
from falconq_cluster.server.gateway.parsing.fields import CURL_SAYS_FORM, FORM, media_type
from falconq_cluster.server.gateway.parsing.query import read_number, read_time_ms
from falconq_cluster.server.machine.operations.delayed.waiting import DELAY_MS_MAX
from falconq_cluster.server.machine.stored_settings import KEEP_MS_MAX

PRIORITY_DIGITS_MAX = 5
"""The number of digits in the largest priority number that a JSON body accepts."""

DELAY = Number(name="FalconQ-Delay-Ms", text="`delayMs` of a raw body or an event, in ms.", least=0, most=DELAY_MS_MAX)
TTL = Number(name="FalconQ-Ttl-Ms", text="`ttlMs` of a raw body or an event, in ms.", least=1, most=DELAY_MS_MAX)
KEEP = Number(
    name="FalconQ-Keep-Outcome-Ms", text="`keepOutcomeMs` of a raw body or an event, in ms.", most=KEEP_MS_MAX
)

DUE = Text(name="FalconQ-Due-At", text="`dueAt` of a raw body or an event, an RFC 3339 time.")
EXPIRES = Text(name="FalconQ-Expires-At", text="`expiresAt` of a raw body or an event, an RFC 3339 time.")

DEFAULT_TYPES = ("text/plain", "text/json", "application/octet-stream")
"""HTTP libraries label a body with these types if its sender names none, even if it is JSON."""


class _Envelope(msgspec.Struct):
    message: msgspec.Raw


_encoder = msgspec.json.Encoder()
_envelope_decoder = msgspec.json.Decoder(_Envelope)


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """The durations and times that a request's headers give. An absent duration is None, and an absent time is 0."""

    delay_ms: int | None = None
    ttl_ms: int | None = None
    due_ms: int = 0
    expires_ms: int = 0
    keep_outcome_ms: int | None = None


def read_times(
    due_at: str | None, expires_at: str | None, delay_ms: int | None, ttl_ms: int | None, names: tuple[str, str]
) -> tuple[int, int]:
    """Returns the due time and the expiry time in ms since 1970, or 0 where absent. `names` are their field names.

    Raises: bad_request, also if a time is given together with the duration that it replaces.
    """
    for name, time, duration in ((names[0], due_at, delay_ms), (names[1], expires_at, ttl_ms)):
        if time is not None and duration is not None:
            raise bad_field(name, f"'{name}' and the duration in ms exclude each other; send one of them")
    return (
        0 if due_at is None else read_time_ms(due_at, names[0]),
        0 if expires_at is None else max(1, read_time_ms(expires_at, names[1])),
    )


def read_timing(request: Request) -> Timing:
    """Reads the durations and times in the headers. Raises: bad_request."""
    delay, ttl = single_header(request, DELAY.name), single_header(request, TTL.name)
    delay_ms = None if delay is None else read_number(delay, DELAY)
    ttl_ms = None if ttl is None else read_number(ttl, TTL)
    due, expires = single_header(request, DUE.name), single_header(request, EXPIRES.name)
    due_ms, expires_ms = read_times(due, expires, delay_ms, ttl_ms, (DUE.name, EXPIRES.name))
    keep = single_header(request, KEEP.name)
    keep_ms = None if keep is None else read_number(keep, KEEP)
    return Timing(delay_ms=delay_ms, ttl_ms=ttl_ms, due_ms=due_ms, expires_ms=expires_ms, keep_outcome_ms=keep_ms)


def single_header(request: Request, name: str) -> str | None:
    """Returns the header's value, or None if it is absent. Raises: bad_request if it is repeated."""
    values = request.headers(name)
    if len(values) > 1:
        raise bad_field(name, f"header '{name}' appears more than once; give it one value")
    return values[0] if values else None


def raw_message(body: bytes, content_type: str) -> tuple[bytes, dict[str, str]]:
    """Returns the message as JSON, and the headers that record its content type and encoding.

    Raises: unsupported_media_type for JSON that is sent as a form, since a form percent-encodes its braces.
    """
    headers = {"contentType": content_type}
    name = media_type(content_type)
    if name == FORM and starts_like_json(body):
        text = f"the body is JSON and 'Content-Type' says '{FORM}'; send 'Content-Type: application/json'"
        raise FalconQError("unsupported_media_type", text + CURL_SAYS_FORM)
    if (name.startswith("text/") and not name.endswith(("/json", "+json"))) or name == FORM:
        try:
            return _encoder.encode(body.decode()), headers
        except UnicodeDecodeError:
            pass  # Another charset, or not text: base64 preserves it.
    return _encoder.encode(b64encode(body).decode()), headers | {"encoding": "base64"}


def refuse_envelope(body: bytes, content_type: str) -> None:
    """Raises: unsupported_media_type for an envelope with a default type, whose fields would be stored as text."""
    name = media_type(content_type)
    if name in DEFAULT_TYPES and _is_envelope(body):
        text = (
            f"the body is a JSON object with a 'message', and 'Content-Type' says '{name}'; send 'Content-Type: "
            "application/json', or store the whole object by posting it to /v1/topics/TOPIC/stream"
        )
        raise FalconQError("unsupported_media_type", text)


def _is_envelope(body: bytes) -> bool:
    try:
        _envelope_decoder.decode(body.removeprefix(BOM_UTF8))
    except ValueError, msgspec.MsgspecError, RecursionError:
        return False
    return True


def starts_like_json(body: bytes) -> bool:
    return body.removeprefix(BOM_UTF8).lstrip()[:1] in (b"{", b"[")


def level_of_text(value: str | None) -> str | int | None:
    """Reads a priority from text: digits become the priority's number, and any other text is its name."""
    if value is not None and value.isascii() and value.isdigit() and len(value) <= PRIORITY_DIGITS_MAX:
        return int(value)
    return value
