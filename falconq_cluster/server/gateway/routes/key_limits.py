"""The routes that set and list the limits of single partition keys: /v1/topics/{topic}/key-limits.

A key may contain any character, so it is named in the body or the query, and not in the path.
"""

import re
from functools import partial
from typing import Annotated

import msgspec

from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.response import JSON, Response
from falconq_cluster.server.gateway.declarations import (
    CONSISTENCY,
    MIN_INDEX,
    PROBLEMS_OF_READS,
    PROBLEMS_OF_WRITES,
    Body,
    HttpOperation,
    HttpReply,
    Text,
    describe,
    page_size,
)
from falconq_cluster.server.gateway.http.audit import acts_on_key
from falconq_cluster.server.gateway.http.routing import Request, Route
from falconq_cluster.server.gateway.parsing.consumer_settings import RateBody, read_rate, shown_rate
from falconq_cluster.server.gateway.parsing.page_tokens import bad_token
from falconq_cluster.server.gateway.parsing.publish import PARTITION_KEY_CHARS_MAX
from falconq_cluster.server.gateway.parsing.units import UNITS_TEXT
from falconq_cluster.server.gateway.rendering.answers import encode
from falconq_cluster.server.gateway.rendering.unchanged import UNCHANGED, noting_unchanged
from falconq_cluster.server.gateway.routes.base import READ, Routes, next_page
from falconq_cluster.server.machine.commands.key_limits import KEY_LIMIT_BYTES
from falconq_cluster.server.machine.format.key_limit_rows import KeyLimitRow
from falconq_cluster.server.machine.format.keys import KEY_HASH_BYTES
from falconq_cluster.server.machine.stored_settings import IN_FLIGHT_MAX


class KeyLimitBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True, rename="camel"):
    """The limits of one partition key. They replace all that it had before."""

    partition_key: Annotated[
        str, msgspec.Meta(min_length=1, max_length=PARTITION_KEY_CHARS_MAX), describe("The key to limit.")
    ]
    max_in_flight: Annotated[
        Annotated[int, msgspec.Meta(ge=1, le=IN_FLIGHT_MAX)] | None,
        describe("How many of its jobs may run at a time; by default, the topic's `maxInFlightPerKey` applies."),
    ] = None
    rate: Annotated[
        RateBody | None, describe("Limit of its deliveries; by default, each consumer's `ratePerKey` applies.")
    ] = None
    work_queue: Annotated[
        bool | None,
        describe("`true` creates a missing topic as a work queue, `false` as a log; an existing one stays as it is."),
    ] = None


class KeyLimitAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """The limits that one partition key has of its own."""

    partition_key: Annotated[str, describe("The key.")]
    max_in_flight: Annotated[
        int | None, describe("How many of its jobs may run at a time; null means the topic's `maxInFlightPerKey`.")
    ]
    rate: Annotated[RateBody | None, describe("Limit of its deliveries; null means each consumer's `ratePerKey`.")]


class KeyLimitPageAnswer(msgspec.Struct, frozen=True):
    """One page of the keys that have limits of their own. Their order is stable, but not alphabetical."""

    limits: Annotated[list[KeyLimitAnswer], describe("The keys on this page.")]
    next: Annotated[str | None, describe("Value of `after` for the next page; null on the last page.")]


MAX = page_size("keys", most=1000, default=100)
AFTER = Text(name="after", text="`next` of the previous page.", pattern=f"^[0-9a-f]{{{2 * KEY_HASH_BYTES}}}$")
KEY = Text(name="key", text="List only this partition key. The list is empty if it has no limits of its own.")

KEY_LIMITS = {
    "GET": HttpOperation(
        id="listKeyLimits",
        summary="List the keys that have limits of their own",
        tag="Topics",
        role=Role.CONSUME,
        limited_roles=(Role.LIMIT, Role.MANAGE),
        text="The role `limit` or `manage` is enough too.",
        has_large_responses=True,
        parameters=(KEY, MAX, AFTER, CONSISTENCY),
        headers=(MIN_INDEX,),
        replies=(HttpReply(text="One page.", body=KeyLimitPageAnswer, headers=("Link",)),),
        problems=("topic_not_found", *PROBLEMS_OF_READS),
    ),
    "POST": HttpOperation(
        id="limitKey",
        summary="Set or remove the limits of one key",
        tag="Topics",
        role=Role.LIMIT,
        limited_roles=(Role.MANAGE,),
        text="The limits act at once, and each consumer counts by itself. A body with neither `maxInFlight` nor `rate` "
        f"removes them. A missing topic is created unless `auto_create` is off. The role `manage` is enough too. "
        f"Each key with limits counts as {KEY_LIMIT_BYTES} bytes toward a token's quota `storedBytes`. {UNITS_TEXT}",
        headers=(MIN_INDEX,),
        body=Body(content={JSON: KeyLimitBody}, examples={JSON: {"partitionKey": "acme", "maxInFlight": 20}}),
        replies=(HttpReply(text="The key's new limits.", body=KeyLimitAnswer, headers=(UNCHANGED,)),),
        problems=("topic_not_found", "precondition_failed", "quota_exceeded", *PROBLEMS_OF_WRITES),
        creates_topic=True,
    ),
}


class KeyLimitRoutes(Routes):
    """Handles the route of keys' own limits."""

    def routes(self) -> list[Route]:
        return [Route((*READ, "POST"), "/v1/topics/{topic}/key-limits", self.limits, KEY_LIMITS)]

    async def limits(self, request: Request) -> Response:
        return await (self._set(request) if request.method == "POST" else self._list(request))

    async def _set(self, request: Request) -> Response:
        body = await self._read_body(request, KeyLimitBody)
        acts_on_key(body.partition_key)
        limit = KeyLimitRow(body.partition_key, body.max_in_flight or 0, read_rate(body.rate))
        await self._wait_min_index(request)
        unchanged = await self._why_unchanged(request, partial(self._service.key_limits.why_same, request.topic, limit))
        index = await self._service.key_limits.put(
            request.topic,
            limit,
            usage=request.caller.usage,
            wants_work_queue=body.work_queue,
            deadline_ms=request.deadline_ms,
        )
        return noting_unchanged(Response(encode(shown_limit(limit)), index=index), unchanged)

    async def _list(self, request: Request) -> Response:
        query, limits = request.parameters, self._service.key_limits
        key, after, count = query.text(KEY), query.text(AFTER), query.number_or_default(MAX)
        if after is not None and re.fullmatch(AFTER.pattern, after) is None:
            raise bad_token(after)
        async with self._large_read(request, count if key is None else 1):
            if key is None:
                page, position = limits.page(request.topic, bytes.fromhex(after or ""), count)
            else:
                found = limits.get(request.topic, key)
                page, position = [] if found is None else [found], None
            following = None if position is None else position.hex()
            body = encode(KeyLimitPageAnswer([shown_limit(each) for each in page], following))
        return Response(body, headers=next_page(request, count, following))


def shown_limit(limit: KeyLimitRow) -> KeyLimitAnswer:
    return KeyLimitAnswer(limit.key, limit.in_flight_max or None, shown_rate(limit.rate))
