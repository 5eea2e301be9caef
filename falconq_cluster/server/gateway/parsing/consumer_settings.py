"""Reads a consumer's settings, for its routes and for the files of `falconq apply`."""

from collections.abc import Callable
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

from falconq_cluster.common.errors import bad_field, quoted
from falconq_cluster.server.broker.api.following import StreamPosition
from falconq_cluster.server.gateway.declarations import PARTITION_MAX, describe
from falconq_cluster.server.gateway.parsing.query import read_time_ms
from falconq_cluster.server.gateway.parsing.stream_offsets import read_offset
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, Ordering, Start, StartKind
from falconq_cluster.server.machine.later_settings import LaterConsumerSettings
from falconq_cluster.server.machine.operations.consumers import (
    EXPIRE_AFTER_MS_MAX,
    EXPIRE_AFTER_MS_MIN,
    RATE_MESSAGES_MAX,
    RATE_PERIOD_MS_MAX,
    START_MAX,
)
from falconq_cluster.server.machine.stored_settings import IN_FLIGHT_MAX, LEASE_MS_MAX, LEASE_MS_MIN, NO_RATE, Rate

ORDERS: dict[Ordering, Literal["none", "key", "partition"]] = {
    Ordering.NONE: "none",
    Ordering.KEY: "key",
    Ordering.PARTITION: "partition",
}
_WORDS = {"earliest": StartKind.EARLIEST, "latest": StartKind.LATEST}
Word = Annotated[str, msgspec.Meta(extra_json_schema={"enum": list(_WORDS)})]


class PlaceBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """A position in the topic: either an offset or a time."""

    offset: Annotated[
        Annotated[int, msgspec.Meta(ge=0, le=START_MAX)] | None, describe("Offset in every partition.")
    ] = None
    time: Annotated[
        str | None,
        describe("Time; selects each partition's first message published then or later.", format="date-time"),
    ] = None


Place = Annotated[PlaceBody, msgspec.Meta(extra_json_schema={"minProperties": 1, "maxProperties": 1})]


class SeekPlaceBody(PlaceBody, forbid_unknown_fields=True, frozen=True):
    """A position in the topic: an offset, a time, the offsets of some partitions, or an offset of its stream."""

    offsets: Annotated[
        Annotated[
            dict[
                Annotated[int, msgspec.Meta(ge=0, le=PARTITION_MAX)], Annotated[int, msgspec.Meta(ge=0, le=START_MAX)]
            ],
            msgspec.Meta(min_length=1),
        ]
        | None,
        describe("An offset by partition number. Other partitions continue at their oldest unfinished messages."),
    ] = None
    stream_offset: Annotated[
        str | None, describe("An offset that the topic's stream has returned. It moves all partitions.")
    ] = msgspec.field(default=None, name="streamOffset")


SeekPlace = Annotated[SeekPlaceBody, msgspec.Meta(extra_json_schema={"minProperties": 1, "maxProperties": 1})]


class RateBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True, rename="camel", omit_defaults=True):
    """A limit of deliveries over all workers and nodes. Redeliveries count."""

    messages: Annotated[int, msgspec.Meta(ge=1, le=RATE_MESSAGES_MAX), describe("Deliveries in the period.")]
    per_ms: Annotated[int, msgspec.Meta(ge=1, le=RATE_PERIOD_MS_MAX), describe("Length of the period, in ms.")]
    burst: Annotated[
        Annotated[int, msgspec.Meta(ge=1, le=RATE_MESSAGES_MAX)] | None,
        describe("The most deliveries at once; by default one, or those of a tenth of a second if they are more."),
    ] = None


def _unchanged(value: Any) -> Any:
    return value


def read_rate(body: RateBody | None) -> Rate:
    return NO_RATE if body is None else Rate(body.messages, body.per_ms, body.burst or 0)


def shown_rate(rate: Rate) -> RateBody | None:
    return None if rate == NO_RATE else RateBody(rate.messages, rate.per_ms, rate.burst or None)


class _Later(NamedTuple):
    """How one field of `LaterConsumerSettings` appears in JSON. That class declares the field's JSON name and range."""

    field: str
    kind: Any
    """The field's type in requests and responses."""
    text: str
    read: Callable[[Any], Any] = _unchanged
    show: Callable[[Any], Any] = _unchanged


_LATER = (
    _Later(
        "messages_per_key",
        int,
        "With an `ordering`, the most messages of one key that a pull takes, in order; 1 by default.",
    ),
    _Later(
        "batch_size",
        int,
        "Above 1, a pull takes up to this many messages of one key, which count once toward `rate`, `ratePerKey` and "
        "`maxInFlightPerKey`; 1 by default.",
    ),
    _Later(
        "rate", RateBody | None, "Limit of all its deliveries; null, the default, means none.", read_rate, shown_rate
    ),
    _Later(
        "key_rate",
        RateBody | None,
        "Limit of each key's deliveries; null, the default, means none.",
        read_rate,
        shown_rate,
    ),
)
"""`_later_struct` generates the request's and the response's fields, with their schemas, from this table."""


def _later_struct(name: str, *, is_body: bool) -> Any:
    annotated: Any = Annotated
    fields = []
    for each in _LATER:
        declared, kind = LaterConsumerSettings.declared()[each.field], each.kind
        if is_body and declared.bounds is not None:
            kind = annotated[kind, msgspec.Meta(ge=declared.bounds[0], le=declared.bounds[1])]
        field = msgspec.field(name=declared.name, default=msgspec.UNSET if is_body else msgspec.NODEFAULT)
        fields.append(
            (each.field, annotated[kind | msgspec.UnsetType if is_body else kind, describe(each.text)], field)
        )
    return msgspec.defstruct(name, fields, frozen=True, kw_only=True)


_LaterBody = _later_struct("LaterBody", is_body=True)
LaterAnswer = _later_struct("LaterAnswer", is_body=False)
"""The base class of `ConsumerAnswer`."""


# mypy can't see a generated base class.
class ConsumerBody(_LaterBody, forbid_unknown_fields=True, frozen=True, rename="camel"):  # type: ignore[misc,valid-type,call-arg]
    """Some or all settings of a consumer. Omitted settings keep their values, or take their defaults on creation."""

    start: Annotated[
        Word | Place | msgspec.UnsetType,
        describe(
            'Start position: `"earliest"` (default), `"latest"`, an offset or a time; must be the same after creation.'
        ),
    ] = msgspec.UNSET
    lease_ms: Annotated[
        Annotated[int, msgspec.Meta(ge=LEASE_MS_MIN, le=LEASE_MS_MAX)] | msgspec.UnsetType | None,
        describe("Lease duration unless a pull sets one, in ms; by default, the topic's `leaseMs`."),
    ] = msgspec.UNSET
    in_flight_max: Annotated[
        Annotated[int, msgspec.Meta(ge=1, le=IN_FLIGHT_MAX)] | msgspec.UnsetType | None,
        describe("Maximum number of messages in flight; by default, the topic's `maxInFlight`."),
    ] = msgspec.field(name="maxInFlight", default=msgspec.UNSET)
    ordering: Annotated[
        Literal["none", "key", "partition"] | msgspec.UnsetType,
        describe("Scope in which messages are delivered one at a time: `key`, `partition`, or `none` (default)."),
    ] = msgspec.UNSET
    expire_after_ms: Annotated[
        Annotated[int, msgspec.Meta(ge=0, le=EXPIRE_AFTER_MS_MAX)] | msgspec.UnsetType,
        describe(
            f"Idle ms after which it is deleted; 0, the default, means never. Otherwise at least {EXPIRE_AFTER_MS_MIN}."
        ),
    ] = msgspec.UNSET


def read_consumer_settings(body: ConsumerBody) -> ConsumerSettings:
    """Returns the settings that a body names. Raises: bad_request."""
    after_ms = _given(body.expire_after_ms, 0)
    if after_ms is not None and 0 < after_ms < EXPIRE_AFTER_MS_MIN:
        text = f"field 'expireAfterMs' is {after_ms}; it must be 0 for never, or at least {EXPIRE_AFTER_MS_MIN}"
        raise bad_field("expireAfterMs", text)
    return ConsumerSettings(
        start=None if body.start is msgspec.UNSET else read_position(body.start, "start"),
        lease_ms=_given(body.lease_ms, 0),
        in_flight_max=_given(body.in_flight_max, 0),
        expire_after_ms=after_ms,
        ordering=None if body.ordering is msgspec.UNSET else Ordering[body.ordering.upper()],
    )


def read_later_settings(body: ConsumerBody) -> LaterConsumerSettings:
    """Returns the `LaterConsumerSettings` with the fields that the body sets."""
    named = (each for each in _LATER if getattr(body, each.field) is not msgspec.UNSET)
    return LaterConsumerSettings(**{each.field: each.read(getattr(body, each.field)) for each in named})


def shown_later_settings(settings: LaterConsumerSettings) -> dict[str, Any]:
    """Converts the settings to their values in a response, by the field names of `LaterAnswer`."""
    return {each.field: each.show(getattr(settings, each.field)) for each in _LATER}


def _given(value: int | msgspec.UnsetType | None, of_topic: int) -> int | None:
    """Returns None if the setting is omitted, and so stays unchanged.

    For null, which means "use the topic's setting", it returns `of_topic`.
    """
    if value is msgspec.UNSET:
        return None
    return of_topic if value is None else value


def read_seek_position(value: str | SeekPlaceBody) -> Start | dict[int, int] | StreamPosition:
    """Converts the position of a seek. Raises: bad_request."""
    if isinstance(value, str):
        return read_position(value, "to")
    if sum(each is not None for each in msgspec.structs.astuple(value)) != 1:
        names = ", ".join(map(repr, value.__struct_encode_fields__))
        raise bad_field("to", f"field 'to' must have exactly one of {names}")
    if value.stream_offset is not None:
        return read_offset(value.stream_offset, "to.streamOffset")
    return value.offsets or read_position(value, "to")


def read_position(value: str | PlaceBody, field: str) -> Start:
    """Converts a position in a body. Raises: bad_request."""
    if isinstance(value, str):
        if value not in _WORDS:
            text = f"field '{field}' is {quoted(value)}; use 'earliest', 'latest', {{\"offset\": …}} or {{\"time\": …}}"
            raise bad_field(field, text)
        return Start(_WORDS[value])
    if (value.offset is None) == (value.time is None):
        raise bad_field(field, f"field '{field}' must have either 'offset' or 'time'")
    if value.offset is not None:
        return Start(StartKind.OFFSET, value.offset)
    return Start(StartKind.TIME, read_time_ms(value.time or "", f"{field}.time"))
