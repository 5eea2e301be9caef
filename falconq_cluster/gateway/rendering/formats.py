"""Messages in other forms than JSON answers, as `Accept` asks for them.

Rules:
- NDJSON has one message a line, in the same form as in the JSON answer.
- A message that was published as a CloudEvent becomes the same event again; any other becomes an event of this topic.
- A raw answer is one message as its publisher sent it. What a publisher wrote reaches an HTTP header only
  percent-encoded and under a prefix, so that no message can forge a header of the connection.
"""

from __future__ import annotations

import string
from base64 import b64decode
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from functools import lru_cache
from urllib.parse import quote

import msgspec

from falconq_cluster.broker.api.messages import EMPTY, Delivery, Message
from falconq_cluster.broker.api.slices import Sliced
from falconq_cluster.errors import bad_field
from falconq_cluster.gateway.declarations import COMPACT, JSON, NDJSON, HttpReply, Text
from falconq_cluster.gateway.http.routing import Response
from falconq_cluster.gateway.parsing.cloudevents import CLOUDEVENT_BATCH_JSON, PREFIX, SPECVERSION, is_event, is_json
from falconq_cluster.gateway.parsing.fields import media_type
from falconq_cluster.gateway.rendering.answers import encode, encode_lines, message_answer
from falconq_cluster.gateway.rendering.shapes import MessageAnswer
from falconq_cluster.gateway.rendering.slices import encode_compact, slices_of
from falconq_cluster.gateway.rendering.times import rfc3339

RAW = "application/octet-stream"
HEADER_PREFIX = "FalconQ-Header-"
EVENT_TYPE = "falconq.message"
"""Type of an event whose message was published as none."""

ACCEPT = Text(
    name="Accept",
    text=f"`{NDJSON}`: one message per line. `{CLOUDEVENT_BATCH_JSON}`: an array of CloudEvents. `{RAW}`, for one "
    "message: its own bytes and type, and its properties and headers as HTTP headers. "
    f"`{COMPACT}`: binary records as they are stored (docs/compact.md). Default: JSON.",
)

MESSAGE_HEADERS = (
    "FalconQ-Id",
    "FalconQ-Priority",
    "FalconQ-Partition",
    "FalconQ-Offset",
    "FalconQ-Timestamp",
    "FalconQ-Delivery-Count",
    "FalconQ-Key",
    "FalconQ-Lease",
    "FalconQ-Lease-Expires-At",
)
"""Of a raw answer; `declarations.ANSWER_HEADERS` describes them."""
NO_RAW_MESSAGE = HttpReply(
    text="No message, for a raw answer.", status=204, headers=("FalconQ-Reason", "Cache-Control", "Link")
)

_VISIBLE = string.punctuation.replace("%", "").replace('"', "") + " "
"""Left as they are in header values (CloudEvents HTTP binding, section 3.1.3.2); spaces at the ends are encoded."""
_OWN = ("traceparent", "tracestate")
"""Message headers that keep their names."""
_NOT_OF_PUBLISHERS = ("data", "falconqlease", "falconqleaseexpiresat", "falconqdeliverycount")
"""Members of an event that no message header sets."""

_headers_decoder: msgspec.json.Decoder[dict[str, str]] = msgspec.json.Decoder(dict[str, str])


class Form(Enum):
    """The forms of an answer with messages."""

    JSON = JSON
    LINES = NDJSON
    EVENTS = CLOUDEVENT_BATCH_JSON
    RAW = RAW
    COMPACT = COMPACT


_FORMS = {form.value: form for form in Form}


@lru_cache(maxsize=256)
def form_of(accept: str | None) -> Form:
    """The first form that `Accept` names; JSON if it names none."""
    kinds = (media_type(part) for part in (accept or "").split(","))
    return next((_FORMS[kind] for kind in kinds if kind in _FORMS), Form.JSON)


def check_count(form: Form, count: int) -> None:
    """Raises: bad_request for a raw answer of several messages."""
    if form is Form.RAW and count != 1:
        raise bad_field("max", f"'Accept: {RAW}' returns one message as it is, not up to {count}; set 'max' to 1")


def answer_as(
    form: Form,
    topic: str,
    deliveries: Sequence[Delivery],
    shown: Callable[[Delivery], msgspec.Struct],
    *,
    index: int,
    headers: Mapping[str, str],
    reason: str | None = None,
) -> Response:
    """The deliveries in a form other than JSON; `shown` makes the JSON form of one."""
    if form is Form.COMPACT:
        slices = deliveries.slices if isinstance(deliveries, Sliced) else slices_of([d.message for d in deliveries])
        return Response(encode_compact(slices), content_type=COMPACT, index=index, headers=headers)
    if form is Form.LINES:
        return Response(encode_lines(map(shown, deliveries)), content_type=NDJSON, index=index, headers=headers)
    if form is Form.EVENTS:
        events = [_event(topic, delivery) for delivery in deliveries]
        return Response(encode(events), content_type=CLOUDEVENT_BATCH_JSON, index=index, headers=headers)
    if not deliveries:
        return Response(b"", status=204, index=index, headers={**headers, "FalconQ-Reason": reason or EMPTY})
    [delivery] = deliveries
    body, content_type = _raw(delivery.message)
    return Response(body, content_type=content_type, index=index, headers={**headers, **_http_headers(delivery)})


def shown_message(delivery: Delivery) -> MessageAnswer:
    """The JSON form of a message that was not leased."""
    return message_answer(delivery.message)


def of_messages(messages: Sequence[Message]) -> Sequence[Delivery]:
    """The messages as deliveries without leases."""
    deliveries = (Delivery(message, None, 0) for message in messages)
    return Sliced(messages.slices, lambda _: list(deliveries)) if isinstance(messages, Sliced) else list(deliveries)


def _headers_of(message: Message) -> dict[str, str]:
    return {} if message.headers is None else _headers_decoder.decode(message.headers)


def _raw(message: Message) -> tuple[bytes, str]:
    """(body, content type) as the message was published, which `parsing.raw.raw_message` recorded."""
    headers = _headers_of(message)
    content_type = quote(headers.get("contentType", JSON), safe=string.punctuation + " ").strip()
    if (binary := _binary(message, headers)) is not None:
        return binary, content_type if content_type and "contentType" in headers else RAW
    is_declared_json = "contentType" in headers and is_json(content_type)
    if message.message == b"null" and f"{PREFIX}specversion" in headers and not is_declared_json:
        return b"", content_type if content_type and "contentType" in headers else RAW  # An event without data.
    if message.message[:1] == b'"' and not is_json(content_type):
        return msgspec.json.decode(message.message, type=str).encode(), content_type or RAW
    return message.message, content_type if is_json(content_type) else JSON


def _binary(message: Message, headers: Mapping[str, str]) -> bytes | None:
    """The bytes of a message in base64; None for others, since any publisher may set the header."""
    if headers.get("encoding") != "base64":
        return None
    try:
        return b64decode(msgspec.json.decode(message.message, type=str), validate=True)
    except (ValueError, msgspec.MsgspecError):
        return None


def _http_headers(delivery: Delivery) -> dict[str, str]:
    message = delivery.message
    headers = {
        "FalconQ-Id": message.id,
        "FalconQ-Priority": _safe(message.priority),
        "FalconQ-Partition": str(message.partition),
        "FalconQ-Offset": str(message.offset),
        "FalconQ-Timestamp": rfc3339(message.timestamp_ms),
    }
    if message.delivery_count:
        headers["FalconQ-Delivery-Count"] = str(message.delivery_count)
    if message.partition_key is not None:
        headers["FalconQ-Key"] = _safe(message.partition_key)
    if delivery.lease_id is not None:
        headers["FalconQ-Lease"] = delivery.lease_id
        headers["FalconQ-Lease-Expires-At"] = rfc3339(delivery.expires_ms)
    for name, value in _headers_of(message).items():
        if name not in ("contentType", "encoding"):
            is_own = name in _OWN or name.startswith(PREFIX)
            headers[("" if is_own else HEADER_PREFIX) + quote(name, safe="")] = _safe(value)
    return headers


def _safe(value: str) -> str:
    """The value with all but visible ASCII percent-encoded, so that it is one header's value."""
    inner = quote(value, safe=_VISIBLE)
    kept = inner.strip(" ")
    return kept if kept == inner else inner.replace(" ", "%20")


def _event(topic: str, delivery: Delivery) -> dict[str, object]:
    """The message as a CloudEvent in the JSON format; `falconq…` attributes say how it was delivered."""
    message = delivery.message
    headers = _headers_of(message)
    named = ((name.removeprefix(PREFIX), value) for name, value in headers.items() if name.startswith(PREFIX))
    attributes = {name: value for name, value in named if name not in _NOT_OF_PUBLISHERS}
    event: dict[str, object] = {**attributes}
    if not is_event(attributes):
        event = {"specversion": SPECVERSION, "id": message.id, "source": f"/v1/topics/{topic}", "type": EVENT_TYPE}
        event["time"] = rfc3339(message.timestamp_ms)
        if message.partition_key is not None:
            event["partitionkey"] = message.partition_key
    event |= {name: headers[name] for name in _OWN if name in headers}
    event |= {"falconqid": message.id, "falconqpriority": message.priority}
    if delivery.lease_id is not None:
        event |= {"falconqlease": delivery.lease_id, "falconqleaseexpiresat": rfc3339(delivery.expires_ms)}
    if message.delivery_count:
        event["falconqdeliverycount"] = message.delivery_count
    if "contentType" in headers:
        event["datacontenttype"] = headers["contentType"]
    if message.message != b"null":
        is_base64 = _binary(message, headers) is not None
        event["data_base64" if is_base64 else "data"] = msgspec.Raw(message.message)
    return event
