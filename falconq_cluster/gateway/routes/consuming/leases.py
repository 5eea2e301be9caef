"""Lease routes: /v1/topics/{topic}/consumers/{consumer}/pull and …/ack.

Rules:
- Each lease of an ack succeeds or fails alone: failed ones are listed and are unchanged. If none succeeds, the answer
  is an error.
- Checks that do not need the topic run before the broker is called.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Annotated

import msgspec

from falconq_cluster.auth.roles import Role
from falconq_cluster.broker.api.messages import (
    AS_RETRIED,
    EMPTY,
    ActionKind,
    Delivery,
    FailedAction,
    LeaseAction,
    PullRequest,
    Settled,
    SettleRequest,
)
from falconq_cluster.errors import FalconQError, bad_field
from falconq_cluster.gateway.declarations import (
    JSON,
    MIN_INDEX,
    PARTITION_MAX,
    PROBLEMS_OF_WRITES,
    Body,
    HttpOperation,
    HttpReply,
    describe,
)
from falconq_cluster.gateway.http.routing import Request, Response, Route, Settlement
from falconq_cluster.gateway.parsing.bodies import read_body
from falconq_cluster.gateway.parsing.fields import check_content_type, read_attempt, read_name
from falconq_cluster.gateway.parsing.query import Query
from falconq_cluster.gateway.ports import Service
from falconq_cluster.gateway.rendering.answers import encode, message_answer, shown_all
from falconq_cluster.gateway.rendering.formats import ACCEPT, MESSAGE_HEADERS, Form, answer_as, check_count, form_of
from falconq_cluster.gateway.rendering.shapes import MessageAnswer
from falconq_cluster.gateway.rendering.times import rfc3339
from falconq_cluster.gateway.routes.consistency import wait_min_index
from falconq_cluster.machine.machine import DEFAULT_LIMITS
from falconq_cluster.machine.operations.dead_letters.dead_letters import REASON_CHARS_MAX
from falconq_cluster.machine.settings import LEASE_MS_MAX, LEASE_MS_MIN, RETURN_MS_MAX

LEASES_MAX = DEFAULT_LIMITS.lease_count_max
BYTES_MAX = 2**31 - 1
LEASE_ID_CHARS_MAX = 84

Level = str | Annotated[int, msgspec.Meta(ge=0, le=PARTITION_MAX)]
LeaseId = Annotated[
    str,
    describe("Lease id, as returned by the pull: of one message, or of several."),
    msgspec.Meta(max_length=LEASE_ID_CHARS_MAX),
]
LeaseMs = Annotated[int, msgspec.Meta(ge=LEASE_MS_MIN, le=LEASE_MS_MAX)]
BytesMax = Annotated[
    Annotated[int, msgspec.Meta(ge=1, le=BYTES_MAX)] | None,
    describe("Maximum size of all messages, in bytes; one message always fits; default: the node's limit."),
]


class PullBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """Options of a pull."""

    ack: Annotated[
        Annotated[list[LeaseId], msgspec.Meta(max_length=LEASES_MAX)],
        describe("Leases of processed messages, such as those of the previous pull: settled before this one, at once."),
    ] = []
    count: Annotated[
        Annotated[int, msgspec.Meta(ge=1, le=LEASES_MAX)], describe("Maximum number of messages; default 1.")
    ] = msgspec.field(name="max", default=1)
    bytes_max: BytesMax = msgspec.field(name="maxBytes", default=None)
    wait_ms: Annotated[
        Annotated[int, msgspec.Meta(ge=0)],
        describe("How long to wait for a message, in ms; default 0, at most `long_poll_ms_max`."),
    ] = msgspec.field(name="waitMs", default=0)
    lease_ms: Annotated[
        LeaseMs | None, describe("Lease duration, in ms; default: the consumer's or topic's `leaseMs`.")
    ] = msgspec.field(name="leaseMs", default=None)
    level_min: Annotated[
        Level | None, describe("Least urgent level to deliver, by name or number; default: all levels.")
    ] = msgspec.field(name="minLevel", default=None)
    auto_commit: Annotated[bool, describe("Settle messages on delivery, without leases; default `false`.")] = (
        msgspec.field(name="autoCommit", default=False)
    )
    attempt: Annotated[
        str | None,
        describe(
            "Retry id, only with `autoCommit`: for five minutes, a repeated pull with the same id returns the same "
            "messages. With `worker`, a whole number that grows with each new attempt."
        ),
    ] = None
    worker: Annotated[
        str | None, describe("Worker that makes the `attempt`; only the last attempt of each worker is remembered.")
    ] = None


class NackBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """A message to redeliver."""

    id: LeaseId
    delay_ms: Annotated[
        Annotated[int, msgspec.Meta(ge=0, le=RETURN_MS_MAX)] | None,
        describe("Delay before redelivery, in ms; default: by the topic's `retry`."),
    ] = msgspec.field(name="delayMs", default=None)
    priority: Annotated[Level | None, describe("Level for the redelivery, by name or number; default: unchanged.")] = (
        None
    )


class RejectBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """A message to dead-letter."""

    id: LeaseId
    reason: Annotated[
        Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)] | None,
        describe("Reason, stored with the dead letter."),
    ] = None


class ExtendBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """A lease to extend."""

    id: LeaseId
    lease_ms: Annotated[LeaseMs, describe("New lease duration from now, in ms.")] = msgspec.field(name="leaseMs")


class AckBody(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """Leases to settle or extend, at most 400 in all; processed in the order of these fields."""

    ack: Annotated[
        Annotated[list[LeaseId], msgspec.Meta(max_length=LEASES_MAX)],
        describe("Leases of processed messages, which are never redelivered to the consumer."),
    ] = []
    nack: Annotated[
        Annotated[list[NackBody], msgspec.Meta(max_length=LEASES_MAX)],
        describe("Messages to redeliver, at once or later."),
    ] = []
    reject: Annotated[
        Annotated[list[RejectBody], msgspec.Meta(max_length=LEASES_MAX)],
        describe("Messages to dead-letter."),
    ] = []
    extend: Annotated[
        Annotated[list[ExtendBody], msgspec.Meta(max_length=LEASES_MAX)], describe("Leases to extend.")
    ] = []
    release: Annotated[
        Annotated[list[LeaseId], msgspec.Meta(max_length=LEASES_MAX)],
        describe("Leases of messages that were not tried: redelivered at once, without counting as a failed delivery."),
    ] = []


class LeaseAnswer(msgspec.Struct, frozen=True):
    """The right to settle one delivery."""

    id: Annotated[str, describe("Lease id, used to settle or extend the lease.")]
    expires_at: Annotated[
        str,
        describe("When the message is redelivered unless settled, by the cluster's clock.", format="date-time"),
    ] = msgspec.field(name="expiresAt")


class DeliveryAnswer(MessageAnswer, frozen=True):
    """A message delivered to the consumer."""

    lease: Annotated[LeaseAnswer | None, describe("Lease of the message; null with `autoCommit`.")]


class FailedAnswer(msgspec.Struct, frozen=True):
    """A lease that could not be settled or extended, and is unchanged."""

    id: Annotated[str, describe("Lease id as sent.")]
    code: Annotated[
        str,
        describe(
            "Error code: `lease_lost`, `bad_request` or `unknown_priority`; in a pull also that of the whole ack; see "
            "docs/errors.md."
        ),
    ]
    detail: Annotated[str, describe("Explanation for people.")]


class DeliveriesAnswer(msgspec.Struct, frozen=True):
    """The deliveries of one pull."""

    deliveries: Annotated[list[DeliveryAnswer], describe("Deliveries in the order chosen by the topic's scheduler.")]
    leases: Annotated[
        Sequence[str],
        describe("Ids that together stand for all leases of `deliveries`, to settle them at once; empty without any."),
    ]
    failed: Annotated[
        list[FailedAnswer] | msgspec.UnsetType, describe("Leases of `ack` that were not settled; missing without any.")
    ] = msgspec.UNSET


class SettledAnswer(msgspec.Struct, frozen=True):
    """The outcome of an ack request."""

    ok: Annotated[int, describe("Number of leases settled or extended.")]
    failed: Annotated[list[FailedAnswer], describe("Failed leases, in the order of the request.")]


PULL_EXAMPLE = {"ack": ["0.4.3f2a9c4e8b7d61500f1e2d3c4b5a6978"], "max": 10, "waitMs": 1000, "leaseMs": 30000}
ACK_EXAMPLE = {
    "ack": ["0.5.3f2a9c4e8b7d61500f1e2d3c4b5a6978"],
    "nack": [{"id": "0.6.3f2a9c4e8b7d61500f1e2d3c4b5a6978", "delayMs": 5000}],
}
_PULL_EXAMPLE = '{"max": 10, "waitMs": 1000, "leaseMs": 30000, "ack": [id]}'
_ACK_EXAMPLE = '{"ack": [id], "nack": [{"id": …}], "reject": [{"id": …}], "release": [id]}'

PULL = HttpOperation(
    id="pull",
    is_hot=True,
    summary="Lease the next messages for a consumer",
    tag="Queues",
    role=Role.CONSUME,
    has_large_answers=True,
    text="A leased message is not delivered to other clients of the consumer until it is nacked or its lease expires. "
    "A missing consumer is created and starts at the oldest message.",
    headers=(ACCEPT, MIN_INDEX),
    body=Body(content={JSON: PullBody}, is_required=False, examples={JSON: PULL_EXAMPLE}),
    replies=(
        HttpReply(text="The next messages.", body=DeliveriesAnswer, headers=MESSAGE_HEADERS),
        HttpReply(text="No message, for the reason in the header.", status=204, headers=("FalconQ-Reason",)),
    ),
    problems=(
        "topic_not_found",
        "consumer_not_found",
        "unknown_priority",
        "leases_full",
        "attempt_over",
        "attempts_full",
        *PROBLEMS_OF_WRITES,
    ),
)
ACK = HttpOperation(
    id="ack",
    is_hot=True,
    summary="Settle or extend leases",
    tag="Queues",
    role=Role.CONSUME,
    text="Leases succeed or fail separately: an expired lease fails with `lease_lost` and changes nothing. If all "
    "fail, the answer is 409 with the same list as `failed` in `details`.",
    headers=(MIN_INDEX,),
    body=Body(content={JSON: AckBody}, examples={JSON: ACK_EXAMPLE}),
    replies=(HttpReply(text="The outcome of each lease.", body=SettledAnswer),),
    problems=("topic_not_found", "lease_lost", *PROBLEMS_OF_WRITES),
)


class LeaseRoutes:
    """Handlers that call one broker service."""

    def __init__(self, service: Service, *, long_poll_ms_max: int, json_depth_max: int) -> None:
        self._service = service
        self._long_poll_ms_max = long_poll_ms_max
        self._json_depth_max = json_depth_max

    def routes(self) -> list[Route]:
        """Methods, path, handler and operation of each route."""
        consumer = "/v1/topics/{topic}/consumers/{consumer}"
        return [
            Route(("POST",), f"{consumer}/pull", self.pull, PULL),
            Route(("POST",), f"{consumer}/ack", self.ack, ACK),
        ]

    async def pull(self, call: Request) -> Response:
        """Returns the next messages; 204 if none arrives within `waitMs`."""
        topic, consumer = _names(call)
        data = await _json_body(call)
        body = read_body(data, PullBody, depth_max=self._json_depth_max, example=_PULL_EXAMPLE) if data else PullBody()
        if body.wait_ms > self._long_poll_ms_max:
            raise bad_field("waitMs", f"field 'waitMs' is {body.wait_ms}; it is at most {self._long_poll_ms_max}")
        form = form_of(call.header(ACCEPT.name))
        check_count(form, body.count)
        attempt, worker = read_attempt(body.attempt, body.worker)
        if attempt and not body.auto_commit:
            raise bad_field("attempt", "'attempt' needs 'autoCommit'; leased messages are redelivered automatically")
        await wait_min_index(self._service, call)
        settling = asyncio.ensure_future(self._settle_before(call, topic, consumer, body.ack)) if body.ack else None
        if settling is not None:  # It is proposed first: in the same log entry, unless a quota must see its result.
            await (settling if call.caller.has_in_flight_quota else asyncio.sleep(0))
        request = PullRequest(
            topic=topic,
            consumer=consumer,
            count=body.count,
            bytes_max=body.bytes_max,
            wait_ms=body.wait_ms,
            lease_ms=body.lease_ms,
            level_min=body.level_min,
            auto_commit=body.auto_commit,
            attempt=attempt,
            worker=worker,
            follows_ack=bool(body.ack),
            share=call.caller.share,
            is_revoked=call.caller.is_revoked,
            deadline_ms=call.deadline_ms + body.wait_ms,
        )
        try:
            taken = await self._service.pull(request)
        finally:
            settlement = None if settling is None else await settling
        failed = [] if settlement is None else _failed(settlement[1])
        if not taken.deliveries and (not failed or form is not Form.JSON):
            reason = {"FalconQ-Reason": taken.reason or EMPTY}
            return Response(b"", status=204, index=taken.index, headers=reason, about=taken, settlement=settlement)
        if form is not Form.JSON:
            answer = answer_as(form, topic, taken.deliveries, delivery_answer, index=taken.index, headers={})
            return msgspec.structs.replace(answer, about=taken, settlement=settlement)
        deliveries = shown_all(taken.deliveries, delivery_answer, shows_leases=True)
        shown = DeliveriesAnswer(deliveries, taken.lease_ids, failed or msgspec.UNSET)
        return Response(encode(shown), index=taken.index, about=taken, settlement=settlement)

    async def _settle_before(self, call: Request, topic: str, consumer: str, lease_ids: Sequence[str]) -> Settlement:
        """Acknowledges these leases; an error of the whole is one of each lease."""
        actions = [LeaseAction(kind=ActionKind.ACK, lease_id=lease_id) for lease_id in lease_ids]
        request = SettleRequest(topic=topic, consumer=consumer, actions=actions, deadline_ms=call.deadline_ms)
        try:
            return request, await self._service.settle(request)
        except FalconQError as error:
            failed = [FailedAction(lease_id, error.code.code, error.message) for lease_id in lease_ids]
            return request, Settled(ok_count=0, failed=failed, index=0)

    async def ack(self, call: Request) -> Response:
        """Settles or extends leases; failed ones are listed in the answer."""
        topic, consumer = _names(call)
        body = read_body(await _json_body(call), AckBody, depth_max=self._json_depth_max, example=_ACK_EXAMPLE)
        actions = _actions(body)
        if len(actions) > LEASES_MAX:
            raise bad_field("body", f"the body names {len(actions)} leases; at most {LEASES_MAX} are settled at a time")
        await wait_min_index(self._service, call)
        request = SettleRequest(topic=topic, consumer=consumer, actions=actions, deadline_ms=call.deadline_ms)
        settled = await self._service.settle(request)
        if settled.failed and not settled.ok_count:
            raise _nothing_settled(settled)
        shown = SettledAnswer(settled.ok_count, _failed(settled))
        return Response(encode(shown), index=settled.index, settlement=(request, settled))


def _names(call: Request) -> tuple[str, str]:
    """(topic, consumer). Raises: bad_request, unknown_field."""
    names = read_name(call.topic, "topic"), read_name(call.variable("consumer"), "consumer")
    Query(call.query, call.operation.parameters)
    return names


async def _json_body(call: Request) -> bytes:
    if body := await call.body():
        check_content_type(call.header("Content-Type"), call.header("Content-Encoding"))
    return body


def _actions(body: AckBody) -> list[LeaseAction]:
    return [
        *(LeaseAction(kind=ActionKind.ACK, lease_id=name) for name in body.ack),
        *(
            LeaseAction(
                kind=ActionKind.NACK,
                lease_id=nack.id,
                ms=AS_RETRIED if nack.delay_ms is None else nack.delay_ms,
                priority=nack.priority,
            )
            for nack in body.nack
        ),
        *(
            LeaseAction(kind=ActionKind.REJECT, lease_id=reject.id, reason=reject.reason or "")
            for reject in body.reject
        ),
        *(LeaseAction(kind=ActionKind.EXTEND, lease_id=extend.id, ms=extend.lease_ms) for extend in body.extend),
        *(LeaseAction(kind=ActionKind.RELEASE, lease_id=name) for name in body.release),
    ]


def delivery_answer(delivery: Delivery) -> DeliveryAnswer:
    """The JSON form of a delivery."""
    lease = None if delivery.lease_id is None else LeaseAnswer(delivery.lease_id, rfc3339(delivery.expires_ms))
    return DeliveryAnswer(**msgspec.structs.asdict(message_answer(delivery.message)), lease=lease)


def _failed(settled: Settled) -> list[FailedAnswer]:
    return [FailedAnswer(action.lease_id, action.code, action.detail) for action in settled.failed]


def _nothing_settled(settled: Settled) -> FalconQError:
    """An error, so that clients that look at the status alone notice."""
    first, count = settled.failed[0].detail, len(settled.failed)
    text = f"nothing was settled or extended: {first}" + (f" ({count} leases, see 'failed')" if count > 1 else "")
    return FalconQError("lease_lost", text, details={"ok": 0, "failed": _failed(settled)})
