"""What the routes that publish batches share: their queue, and the response to a strict batch with a refusal.

Batches queue before they are parsed. One that has queued for `publish_wait_ms_max` is refused with 429, so overload
neither lengthens the wait of the others nor spends CPU time on batches that are refused. The same time limit applies to
a batch's two later waits: for CPU time to parse it (the load gate), and for earlier batches to leave the broker.
"""

from contextlib import AbstractAsyncContextManager

from falconq_cluster.common.errors import FalconQError, bad_field, copied
from falconq_cluster.server.broker.api.publish import PublishBatch, PublishResult
from falconq_cluster.server.broker.api.response import Response
from falconq_cluster.server.gateway.declarations import IDEMPOTENCY_KEY
from falconq_cluster.server.gateway.http.gate import LoadGate
from falconq_cluster.server.gateway.http.routing import Request
from falconq_cluster.server.gateway.parsing.cloudevents import error_of_event
from falconq_cluster.server.gateway.parsing.publish import IDEMPOTENCY_KEY_CHARS_MAX, read_idempotency_key
from falconq_cluster.server.gateway.rendering.problems import problem
from falconq_cluster.server.gateway.routes.base import Backend
from falconq_cluster.server.gateway.routes.failure_topics import admit_notices

KEY_CHARS_MAX = IDEMPOTENCY_KEY_CHARS_MAX - 6
"""The longest idempotency key of a batch. It leaves room for the suffix of a message or a part."""

ADMITTED_BYTES = 4 * 1024 * 1024
"""The limit on the total body size of the batches in progress. One batch counts as at most half of this limit."""
IN_FLIGHT_UNITS = 1_000
"""The limit on the total cost of the batches that the broker handles at once. A unit is the cost of one publish.

A batch that costs more than this runs alone. Applying this much can take 10 ms in one loop iteration, which is the
longest that a single publish waits behind batches.
"""
MESSAGES_PER_UNIT, KEYED_MESSAGES_PER_UNIT = 10, 3
"""A batch counts toward `IN_FLIGHT_UNITS` with one unit for this many messages, and one for each message with options.

`KEYED_MESSAGES_PER_UNIT` applies if each message gets a key from the batch's key, which takes longer to apply.
"""


class Batches:
    """Admits and publishes the batches of one node."""

    def __init__(self, backend: Backend) -> None:
        self._service, self._clock, self._gate = backend.service, backend.clock, backend.gate
        self._wait_ms_max = backend.limits.publish_wait_ms_max
        self._admitted = LoadGate(self._clock, units=ADMITTED_BYTES)
        self._in_flight = LoadGate(self._clock, units=IN_FLIGHT_UNITS)

    def admitted(self, request: Request, size: int) -> AbstractAsyncContextManager[None]:
        """Waits until a body of `size` bytes may be parsed and published, which the block does. Raises: overloaded."""
        return self._admitted.passed(min(size, ADMITTED_BYTES // 2), deadline_ms=self._queue_until(request))

    def parsing(self, request: Request, units: int = 1) -> AbstractAsyncContextManager[None]:
        """Waits for the CPU time that the block needs in one loop iteration. Raises: overloaded."""
        return self._gate.passed(units, deadline_ms=self._queue_until(request))

    async def publish(self, request: Request, batch: PublishBatch) -> PublishResult:
        """Publishes an admitted batch. Raises: an error that applies to all its messages."""
        await admit_notices(self._service, request, batch)
        has_many_keys = batch.idempotency_key is not None and not (batch.is_atomic or batch.is_made_atomic)
        per_unit = KEYED_MESSAGES_PER_UNIT if has_many_keys else MESSAGES_PER_UNIT
        units = 1 + len(batch.options) + len(batch.records) // per_unit
        async with self._in_flight.passed(units, deadline_ms=self._queue_until(request)):
            return await self._service.publish(batch, account=request.caller, deadline_ms=request.deadline_ms)

    def refuse(self, request: Request, batch: PublishBatch, result: PublishResult) -> Response:
        """Returns the response to a strict batch of which only a part is stored. Raises: its refusal if none is.

        The refusal of a part is not raised, because the relay repeats a request after some errors, such as that of a
        topic that moves to another shard. That would store the first messages twice.
        """
        refused = sorted(result.errors)
        places = {result.errors[index]: index for index in reversed(refused)}
        error, place = min(places.items(), key=_rank)
        error = error_of_event(error, batch.key_of(place))
        if not result.ranges:
            raise copied(error)
        error = self._service.explained(error, request.caller)
        count = len(batch.records)
        summary = f"only {count - len(refused)} of {count} messages are stored, which 'details.stored' lists"
        details = error.details | {"place": place, "stored": _stored_ranges(count, refused)}
        return problem(FalconQError(error.code.code, f"{summary}; message {place}: {error.message}", details=details))

    def _queue_until(self, request: Request) -> int:
        if not self._wait_ms_max:
            return request.deadline_ms
        return min(request.deadline_ms, self._clock.monotonic_ms() + self._wait_ms_max)


def read_batch_key(request: Request) -> str | None:
    """Returns the `Idempotency-Key` of a batch, or None. Raises: bad_request."""
    key = read_idempotency_key(request.headers(IDEMPOTENCY_KEY.name))
    if key is not None and len(key) > KEY_CHARS_MAX:
        raise bad_field("Idempotency-Key", f"the key of a batch may have at most {KEY_CHARS_MAX} characters")
    return key


def _rank(refusal: tuple[FalconQError, int]) -> tuple[bool, bool, int]:
    """Sorts an unknown outcome first, and then the errors after which the sender must try again."""
    error, place = refusal
    return error.code.code != "unknown_outcome", not error.code.is_retryable, place


def _stored_ranges(count: int, refused: list[int]) -> list[list[int]]:
    """Returns the first and the last index of each run of messages between the refused ones, which are sorted."""
    bounds = zip([-1, *refused], [*refused, count], strict=True)
    return [[before + 1, after - 1] for before, after in bounds if after - before > 1]
