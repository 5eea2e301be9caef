"""Renders `Deliveries` as a response, in the form that the request's `Accept` header prefers.

- NDJSON has one message on each line, in the same form as in the JSON response.
- A message that was published as a CloudEvent becomes the same event again. Any other becomes an event whose source is
  its topic.
- A raw response is one message as its publisher sent it. The message's headers become HTTP headers only percent-encoded
  and with a prefix, so that no publisher can forge a real HTTP header.
"""

import re
import string
from base64 import b64decode
from collections.abc import Callable, Mapping
from enum import Enum
from functools import lru_cache
from typing import Any
from urllib.parse import quote

import msgspec

from falconq_cluster.common.errors import bad_field
from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.broker.api.deliveries import EMPTY, Deliveries, Message
from falconq_cluster.server.broker.api.response import JSON, NO_HEADERS, Response
from falconq_cluster.server.gateway.declarations import COMPACT, NDJSON, HttpReply, Text
from falconq_cluster.server.gateway.parsing.cloudevents import (
    CLOUDEVENT_BATCH_JSON,
    PREFIX,
    SPECVERSION,
    is_event,
    is_json,
)
from falconq_cluster.server.gateway.parsing.fields import media_type
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.deliveries import encode_compact, json_array, json_messages
from falconq_cluster.server.gateway.rendering.shapes import BatchAnswer, shown_missing
from falconq_cluster.server.machine.format.records import JOB_ID

RAW = "application/octet-stream"
HEADER_PREFIX = "FalconQ-Header-"
EVENT_TYPE = "falconq.message"
"""The type of an event whose message was not published as a CloudEvent."""

ACCEPT = Text(
    name="Accept",
    text=f"`{NDJSON}`: one message per line. `{CLOUDEVENT_BATCH_JSON}`: an array of CloudEvents. `{RAW}`, for one "
    "message: its own bytes and type, and its properties and headers as HTTP headers. "
    f"`{COMPACT}`: binary records as they are stored (docs/reference/formats.md). Default: JSON.",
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
    "FalconQ-Progress",
)
"""The headers of a raw response. `declarations.RESPONSE_HEADERS` describes them."""
NO_RAW_MESSAGE = HttpReply(
    text="There is no message for a raw response.", status=204, headers=("FalconQ-Reason", "Cache-Control", "Link")
)

_VISIBLE = string.punctuation.replace("%", "").replace('"', "")
"""Characters that need no encoding in a header value (CloudEvents HTTP binding, section 3.1.3.2)."""
_WEIGHT = re.compile(r";\s*q\s*=\s*([0-9]\.?[0-9]{0,3}|\.[0-9]{1,3})", re.IGNORECASE)
_NO_LINE_BREAKS = bytes.maketrans(b"\r\n", b"  ")
_OWN = ("traceparent", "tracestate")
"""These message headers keep their names, without a prefix, in raw responses and in CloudEvents."""
_NOT_OF_PUBLISHERS = (
    "data",
    "falconqlease",
    "falconqleaseexpires",
    "falconqdeliverycount",
    "falconqprogress",
    "falconqjobid",
)
"""A publisher's `ce-` headers can't set these members of a delivered CloudEvent. Only the node sets them."""

_headers_decoder: msgspec.json.Decoder[dict[str, str]] = msgspec.json.Decoder(dict[str, str])


class Form(Enum):
    """The forms that a response with messages can have."""

    JSON = JSON
    LINES = NDJSON
    EVENTS = CLOUDEVENT_BATCH_JSON
    RAW = RAW
    COMPACT = COMPACT


_FORMS = {form.value: form for form in Form}


@lru_cache(maxsize=256)
def form_of(accept: str | None) -> Form:
    """Returns the form that `Accept` names with the highest weight, or else JSON (RFC 9110 section 12.5.1).

    Among equal weights the first one wins. A wildcard never outranks a form that the client took care to name.
    """
    best, best_weight = Form.JSON, 0.0
    for part in (accept or "").split(","):
        form, match = _FORMS.get(media_type(part)), _WEIGHT.search(part)
        weight = 1.0 if match is None else float(match[1])
        if form is not None and weight > best_weight:
            best, best_weight = form, weight
    return best


def check_count(form: Form, count: int) -> None:
    """Raises: bad_request if a raw response would have to hold several messages."""
    if form is Form.RAW and count != 1:
        raise bad_field("max", f"'Accept: {RAW}' returns one message as it is, not up to {count}; set 'max' to 1")


def render(
    deliveries: Deliveries,
    form: Form,
    envelope: Callable[[Deliveries, list[Any]], object],
    *,
    shows_leases: bool = False,
    headers: Mapping[str, str] = NO_HEADERS,
) -> Response:
    """Builds the response. `envelope` makes the body of the JSON form around the array of messages."""
    status, content_type = 200, form.value
    if form is Form.JSON:
        body = encode(envelope(deliveries, json_array(json_messages(deliveries, shows_leases=shows_leases))))
    elif form is Form.LINES:
        # A line break in a JSON text can only stand between tokens, so a space can replace it.
        lines = json_messages(deliveries, shows_leases=shows_leases)
        body = b"".join(line.translate(_NO_LINE_BREAKS) + b"\n" for line in lines)
    elif form is Form.COMPACT:
        body = encode_compact(deliveries.slices)
    elif form is Form.EVENTS:
        body = encode([_event(deliveries.topic, message) for message in deliveries.messages])
    elif deliveries.slices:
        [message] = deliveries.messages
        body, content_type = _raw(message)
        headers = {**headers, **_http_headers(message)}
    else:
        body, status = b"", 204
        headers = {**headers, "FalconQ-Reason": deliveries.reason or EMPTY}
    about = None if deliveries.consumer is None else deliveries
    return Response(
        body, status=status, content_type=content_type, index=deliveries.index, headers=headers, about=about
    )


def batch_envelope(batch: Deliveries, messages: list[Any]) -> BatchAnswer:
    """Makes the JSON body of a consume or peek."""
    return BatchAnswer(
        consumer=batch.consumer,
        topic=batch.topic,
        partition=batch.partition,
        messages=messages,
        count=batch.count,
        start_offset=batch.start_offset,
        next_offset=batch.next_offset,
        cursor=batch.cursor,
        pending=batch.pending,
        following=batch.next_offset if batch.has_more else None,
        reason=batch.reason,
        missing=shown_missing(batch.missing),
    )


def _headers_of(message: Message) -> dict[str, str]:
    return {} if message.headers is None else _headers_decoder.decode(message.headers)


def _raw(message: Message) -> tuple[bytes, str]:
    """Returns the body and content type with which the message was published."""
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
    """Decodes a message whose header `encoding` says base64, and otherwise returns None.

    It also returns None if the message is not valid base64, because any publisher can set that header.
    """
    if headers.get("encoding") != "base64":
        return None
    try:
        return b64decode(msgspec.json.decode(message.message, type=str), validate=True)
    except ValueError, msgspec.MsgspecError:
        return None


def _http_headers(message: Message) -> dict[str, str]:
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
    if message.lease_id is not None:
        headers["FalconQ-Lease"] = message.lease_id
        headers["FalconQ-Lease-Expires-At"] = rfc3339(message.expires_ms)
    if message.progress:
        headers["FalconQ-Progress"] = _safe(message.progress.decode())
    for name, value in _headers_of(message).items():
        if name.startswith(PREFIX):
            headers[quote(name, safe="")] = quote(value, safe=_VISIBLE)  # CloudEvents encodes inner spaces too.
        elif name not in ("contentType", "encoding"):
            headers[("" if name in _OWN else HEADER_PREFIX) + quote(name, safe="")] = _safe(value)
    return headers


def _safe(value: str) -> str:
    """Percent-encodes everything but visible ASCII and inner spaces, so that the text is one header's value."""
    inner = quote(value, safe=_VISIBLE + " ")
    return inner if inner == inner.strip(" ") else inner.replace(" ", "%20")


def _event(topic: str, message: Message) -> dict[str, object]:
    """Converts the message to a CloudEvent in JSON. The `falconq…` attributes say how it was delivered."""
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
    if message.lease_id is not None:
        event |= {"falconqlease": message.lease_id, "falconqleaseexpires": rfc3339(message.expires_ms)}
    if message.delivery_count:
        event["falconqdeliverycount"] = message.delivery_count
    if message.progress:
        event["falconqprogress"] = message.progress.decode()
    if JOB_ID in headers:
        event["falconqjobid"] = headers[JOB_ID]
    if "contentType" in headers:
        event["datacontenttype"] = headers["contentType"]
    if message.message != b"null":
        is_base64 = _binary(message, headers) is not None
        event["data_base64" if is_base64 else "data"] = msgspec.Raw(message.message)
    return event
