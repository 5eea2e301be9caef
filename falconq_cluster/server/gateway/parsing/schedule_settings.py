"""Reads a schedule's settings, for its routes and for the files of `falconq apply`."""

from typing import Annotated, Literal

import msgspec

from falconq_cluster.common.errors import bad_field
from falconq_cluster.server.broker.api.schedules import SCHEDULED_AT, MessageTemplate, ScheduleSettings
from falconq_cluster.server.gateway.declarations import PARTITION_MAX, describe
from falconq_cluster.server.gateway.parsing.bodies import read_body, utf8_body
from falconq_cluster.server.gateway.parsing.fields import read_name
from falconq_cluster.server.gateway.parsing.publish import (
    HEADER_COUNT_MAX,
    PARTITION_KEY_CHARS_MAX,
    OnFailure,
    stored_headers,
)
from falconq_cluster.server.gateway.parsing.units import without_units
from falconq_cluster.server.machine.commands.schedules import ScheduleOptions, Timing
from falconq_cluster.server.machine.format.records import ON_FAILURE
from falconq_cluster.server.machine.operations.delayed.waiting import DELAY_MS_MAX
from falconq_cluster.server.machine.stored_settings import KEEP_MS_MAX

EVERY_MS_MIN = 1_000
EXAMPLE = {"cron": "30 2 * * *", "timeZone": "Europe/Berlin", "message": {"job": "report"}}

_read_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class ScheduleBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True, rename="camel"):
    """A whole schedule: when it runs, and the message that each run publishes."""

    message: Annotated[msgspec.Raw, describe("Message body: any JSON, kept byte for byte.")]
    cron: Annotated[
        Annotated[str, msgspec.Meta(min_length=1, max_length=400)] | None,
        describe("Minute, hour, day of the month, month and day of the week, or a shorthand such as `@daily`."),
    ] = None
    time_zone: Annotated[
        Annotated[str, msgspec.Meta(min_length=1, max_length=64)] | None,
        describe("IANA time zone of `cron`; the default is UTC."),
    ] = None
    every_ms: Annotated[
        Annotated[int, msgspec.Meta(ge=EVERY_MS_MIN, le=DELAY_MS_MAX)] | None,
        describe("Interval between runs, in ms, counted from when it is set; instead of `cron`."),
    ] = None
    missed: Annotated[
        Literal["once", "skip"], describe("Whether the runs that an outage has missed fire `once`, or not at all.")
    ] = "once"
    skip_if_unsettled: Annotated[
        bool, describe("Whether a run is skipped while the previous job or its flow has not ended.")
    ] = False
    priority: Annotated[
        Annotated[str, msgspec.Meta(max_length=200)] | Annotated[int, msgspec.Meta(ge=0, le=PARTITION_MAX)] | None,
        describe("Priority level, by name or number; the default is the topic's `defaultPriority`."),
    ] = None
    partition_key: Annotated[
        Annotated[str, msgspec.Meta(min_length=1, max_length=PARTITION_KEY_CHARS_MAX)] | None,
        describe("Key of the messages."),
    ] = None
    partition: Annotated[
        Annotated[int, msgspec.Meta(ge=0, le=PARTITION_MAX)] | None,
        describe("Partition number; not allowed with `partitionKey`."),
    ] = msgspec.field(name="partitionID", default=None)
    headers: Annotated[
        Annotated[dict[str, str], msgspec.Meta(max_length=HEADER_COUNT_MAX - 1)] | None,
        describe(f"Message headers. Each run adds `{SCHEDULED_AT}`."),
    ] = None
    ttl_ms: Annotated[
        Annotated[int, msgspec.Meta(ge=1, le=DELAY_MS_MAX)] | None,
        describe("Time to live of each message, in ms; the default is no limit."),
    ] = None
    keep_outcome_ms: Annotated[
        Annotated[int, msgspec.Meta(ge=1, le=KEEP_MS_MAX)] | None,
        describe("How long the outcome of each run is kept after its end, in ms; the default is not at all."),
    ] = None
    keep_outcome: Annotated[
        bool | None,
        describe("`true` sets `keepOutcomeMs` to a day unless the schedule or the topic has one; default `false`."),
    ] = None
    on_failure: OnFailure = None
    work_queue: Annotated[
        bool | None,
        describe("`true` creates a missing topic as a work queue, `false` as a log; an existing one stays as it is."),
    ] = None


def read_schedule(data: bytes, *, depth_max: int) -> ScheduleSettings:
    """Decodes a `ScheduleBody`. The broker checks the calendar and the topic. Raises: bad_request, unknown_field."""
    data = without_units(data)
    body = read_body(data, ScheduleBody, depth_max=depth_max, example=msgspec.json.encode(EXAMPLE).decode())
    if (body.cron is None) == (body.every_ms is None):
        raise bad_field("cron", "a schedule needs either 'cron' or 'everyMs'")
    if body.every_ms is not None and body.time_zone is not None:
        raise bad_field("timeZone", "field 'timeZone' applies only to 'cron'; remove it, or use 'cron'")
    if body.partition is not None and body.partition_key is not None:
        raise bad_field("partitionID", "fields 'partitionKey' and 'partitionID' exclude each other; send one of them")
    headers = msgspec.json.decode(stored_headers(msgspec.json.encode(body.headers or {})))
    if SCHEDULED_AT in headers:
        raise bad_field("headers", f"each run sets the header '{SCHEDULED_AT}'; remove it")
    if body.on_failure is not None:
        headers[ON_FAILURE] = read_name(body.on_failure, "onFailure")
    # Take the message from the original bytes, because `read_body` re-encodes it if an integer field is written like
    # 60000.0.
    message = bytes(_read_fields(utf8_body(data))["message"])
    placement = body.priority, body.partition_key, body.partition
    return ScheduleSettings(
        Timing(every_ms=body.every_ms or 0) if body.cron is None else Timing(body.cron, body.time_zone or "UTC"),
        ScheduleOptions(body.missed == "skip", body.skip_if_unsettled),
        MessageTemplate(message, *placement, tuple(sorted(headers.items())), body.ttl_ms or 0),
        body.keep_outcome_ms or 0,
        keeps_outcome=bool(body.keep_outcome or body.on_failure),
        wants_work_queue=body.work_queue,
    )
