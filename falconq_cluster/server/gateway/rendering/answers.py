"""JSON encoding of broker results and errors.

Rules:
- Message bodies and headers are embedded byte for byte.
- Times are RFC 3339 in UTC with milliseconds.
- Errors are problem+json (RFC 9457).
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import count
from typing import Literal

import msgspec
from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.common.times import rfc3339
from falconq_cluster.server.broker.api.message import JOB_STATUS
from falconq_cluster.server.broker.api.publish import Published, PublishedRange, PublishResult
from falconq_cluster.server.broker.api.response import NO_HEADERS, Response
from falconq_cluster.server.gateway.rendering.shapes import (
    COMMITTED,
    BatchResultsAnswer,
    Problem,
    PublishAnswer,
    RangeAnswer,
)
from falconq_cluster.server.machine.commands.append import Uniqueness

REPLAYED = {"Idempotency-Replayed": "true"}

_encoder = msgspec.json.Encoder()
_NUMBER = msgspec.Raw(b"\0")
"""The placeholder for a number in a JSON template. It is a zero byte, which valid JSON never contains."""


def encode(response: object) -> bytes:
    """The response as JSON with a line break, so that terminals show the next prompt on a line of its own."""
    return _encoder.encode(response) + b"\n"


_UNIQUE: dict[Uniqueness | None, Literal["created", "kept", "replaced"] | msgspec.UnsetType] = {
    None: msgspec.UNSET,
    Uniqueness.CREATED: "created",
    Uniqueness.KEPT: "kept",
    Uniqueness.REPLACED: "replaced",
}
_CREATED = (None, Uniqueness.CREATED)


def published_response(published: Published) -> Response:
    """The response of /topic/{topic}/publish."""
    replayed = REPLAYED if published.duplicate else NO_HEADERS
    return Response(encode(shown_publish(published)), index=published.index, headers=replayed, about=published)


def created_response(published: Published) -> Response:
    """The response of /v1/topics/{topic}/messages."""
    headers = dict(REPLAYED) if published.duplicate else {}
    if published.id is not None:
        headers["Location"] = f"/v1/topics/{published.topic}/messages/{published.id}"
    status = 200 if published.duplicate or published.uniqueness not in _CREATED else 201
    body = _encoder.encode(shown_publish(published)) + b"\n"
    return Response(body, status=status, index=published.index, headers=headers, about=published)


def result_texts(result: PublishResult) -> Iterator[Iterable[tuple[int, bytes]]]:
    """Yields a batch's results as groups of (message's index in the batch, JSON result).

    There is one group for each range of messages that were stored together, and one for each error.
    """
    for stored in result.ranges:
        yield zip(stored.indexes, _range_texts(stored), strict=False)
    for index, error in result.errors.items():
        yield [(index, _encoder.encode(_problem(error)))]


def _range_texts(stored: PublishedRange) -> Iterable[bytes]:
    """Returns the JSON result of each message in the range. They share a template, as only offsets and ids differ."""
    first = shown_publish(stored.first)
    if len(stored.indexes) == 1:
        return [_encoder.encode(first)]
    assert first.id is not None
    head, _, number = first.id.partition(".")
    shown = replace(first, offset=None if first.offset is None else _NUMBER, id=msgspec.Raw(f'"{head}.\0"'))
    template = _encoder.encode(shown).replace(b"%", b"%%").replace(b"\0", b"%d")
    numbers = count(int(number))
    return map(template.__mod__, numbers if first.offset is None else zip(count(first.offset), numbers))


def encode_ranges(ranges: Sequence[PublishedRange]) -> bytes:
    """Encodes the ranges of a batch in which every message has an offset."""
    shown = []
    for each in ranges:
        _, partition, offset, priority, first_id, *_ = msgspec.structs.astuple(each.first)
        shown.append(RangeAnswer(partition, priority, offset, len(each.indexes), first_id))
    return encode(BatchResultsAnswer(count=sum(each.count for each in shown), ranges=shown))


def join_results(texts: Mapping[int, bytes]) -> bytes:
    """Joins the JSON results of all messages, given by their index in the batch, into a `BatchResultsAnswer`."""
    return b'{"results":[%b]}\n' % b",".join(map(texts.__getitem__, range(len(texts))))


def shown_publish(published: Published) -> PublishAnswer:
    return PublishAnswer(
        COMMITTED,
        published.topic,
        published.partition,
        published.offset,
        published.priority,
        published.level,
        published.id,
        published.index,
        None if published.timestamp_ms is None else rfc3339(published.timestamp_ms),
        published.duplicate,
        None if published.due_ms is None else rfc3339(published.due_ms),
        _UNIQUE[published.uniqueness],
    )


def encode_problem(error: FalconQError) -> bytes:
    """The error as application/problem+json, with the basic API's `message` and `details` as extra members."""
    try:
        return encode(_problem(error))
    except UnicodeEncodeError:  # The error quotes a request header that is not valid UTF-8.
        details = {name: _readable(value) if isinstance(value, str) else value for name, value in error.details.items()}
        return encode(_problem(FalconQError(error.code.code, _readable(error.message), details=details)))


def _readable(text: str) -> str:
    return text.encode(errors="replace").decode()


def _problem(error: FalconQError) -> Problem:
    code = error.code
    return Problem(
        f"urn:falconq:problem:{code.code}",
        code.title,
        code.status,
        error.message,
        code.code,
        code.is_retryable,
        error.message,
        error.details,
        str(error.details[JOB_STATUS]) if JOB_STATUS in error.details else msgspec.UNSET,
    )
