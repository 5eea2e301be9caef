"""Sends the publishes and pulls of clients with exact models through a node's real `Publisher` and `Dispatcher`.

These clients describe a request as the operation that they expect, because their models read operations. This module
makes the request that a gateway would pass to the broker, and turns the broker's response back into a result.

An operation is submitted directly only if no request stands for it: a pull with its own limit in flight, which only
old log entries have, or an atomic batch whose parts the planner would merge. That depends on the operation alone, so a
retry always takes the same path as the first try.
"""

from collections.abc import Callable
from functools import partial

from msgspec.structs import asdict, replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.publish import (
    NO_OPTIONS,
    Options,
    Producer,
    PublishBatch,
    Published,
    PublishResult,
)
from falconq_cluster.server.broker.api.pulls import PullRequest, StreamTag
from falconq_cluster.server.broker.delivery.dispatcher import Dispatcher
from falconq_cluster.server.broker.delivery.polls import ranges_of
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.proposals.waiters import ProposalResult
from falconq_cluster.server.broker.publish.publisher import Publisher
from falconq_cluster.server.gateway.rendering.problems import error_of_defect
from falconq_cluster.server.machine.commands.append import (
    Append,
    AppendDeduped,
    AppendEach,
    Appended,
    AppendedKeyed,
    AppendedMany,
    AppendKeyed,
    AppendMany,
    AppendManyKept,
    BatchPosition,
    Duplicate,
    Part,
)
from falconq_cluster.server.machine.commands.base import NO_DEADLINE, Refused
from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.commands.deliver import (
    AckAndAppend,
    ForwardJobs,
    LeasedEach,
    LeasePull,
    LeasePullExisting,
    Pull,
    StreamKind,
)
from falconq_cluster.server.machine.delivery.scheduler import ALL_PARTITIONS
from falconq_cluster.server.machine.format.records import iter_records
from falconq_cluster.server.storage.store import StoreClosedError
from tests.sim.world.time import Violation

Done = Callable[[ProposalResult | None], None]
"""Receives None if a pull found nothing. The dispatcher may see that without a log entry."""


class _ObservedEngine:
    """A node's engine, which also shows the outcome that is being reported, and hands out a chosen nonce."""

    def __init__(self, engine: BrokerEngine) -> None:
        self._engine = engine
        self.operation: ClientOperation | None = None
        self.outcome: ProposalResult | None = None
        self.nonce = b""

    def __getattr__(self, name):
        return getattr(self._engine, name)

    def random_bytes(self, _count: int) -> bytes:
        """A client's nonce is a marker, by which the checks find its pull on the disks."""
        return self.nonce

    def submit(self, operation, *, done, **options):
        def observed(outcome: ProposalResult) -> None:
            self.operation, self.outcome = waiter.operation, outcome
            try:
                done(outcome)
            finally:
                self.outcome = None

        waiter = self._engine.submit(operation, done=observed, **options)
        return waiter


class RequestPath:
    """The publisher and the dispatcher of one process."""

    def __init__(self, engine: BrokerEngine) -> None:
        self._engine = _ObservedEngine(engine)
        self._publisher, self._dispatcher = Publisher(self._engine), Dispatcher(self._engine)

    def submit(self, operation: ClientOperation, deadline_ms: int, done: Done) -> None:
        """Starts the request. Raises: FalconQError if the node refuses it at once."""
        append = operation.append if isinstance(operation, AckAndAppend) else operation
        if isinstance(operation, Pull) or (isinstance(operation, LeasePull) and not operation.in_flight_max):
            self._engine.nonce = getattr(operation, "nonce", b"")
            pulled = partial(self._pulled, self._engine.nonce, done)
            try:
                self._dispatcher.pull(_pull_request(operation, deadline_ms), pulled)
            except StoreClosedError as error:  # The node is stopping, and its gateway would refuse the pull too.
                raise error_of_defect("POST", None, error) from error
        elif isinstance(append, AppendEach):  # `_batch` can't give each message a key of its own.
            self._engine.submit(operation, deadline_ms=deadline_ms, done=done)
        elif isinstance(append, Append) or (isinstance(append, AppendMany) and _keeps_its_parts(append)):
            wrap = None if append is operation else partial(_forwarding, operation)
            published = partial(self._published, append, done)
            self._publisher.publish(_batch(append), deadline_ms=deadline_ms, done=published, wrap=wrap)
        else:
            self._engine.submit(operation, deadline_ms=deadline_ms, done=done)

    def _outcome(self, nonce: bytes = b"") -> ProposalResult | None:
        """Returns the outcome that is being reported. Of a shared operation, that is the part for this nonce."""
        outcome = self._engine.outcome
        if outcome is None or not isinstance(outcome.result, LeasedEach):
            return outcome
        own = dict(zip(self._engine.operation.nonces, outcome.result.results, strict=True)).get(nonce)
        return None if own is None else replace(outcome, result=own)

    def _failure(self, error: FalconQError, nonce: bytes = b"") -> ProposalResult:
        """Returns the machine's refusal if the error stands for one."""
        outcome = self._outcome(nonce)
        is_refusal = outcome is not None and isinstance(outcome.result, Refused)
        return outcome if is_refusal and outcome.result.code == error.code.code else ProposalResult(error, 0)

    def _pulled(self, nonce: bytes, done: Done, response: Deliveries | FalconQError) -> None:
        if isinstance(response, FalconQError):
            done(self._failure(response, nonce))
            return
        outcome = self._outcome(nonce) if response.slices else None
        if outcome is not None:
            delivered = self._engine.views().read_ranges(response.topic, ranges_of(outcome.result))
            if [(each.id, each.message) for each in response.messages] != [(e.id, e.message) for e in delivered]:
                raise Violation(f"the response has {response.messages}, but its pull has taken {delivered}")
        done(outcome)

    def _published(self, append: Append | AppendMany, done: Done, response: PublishResult | FalconQError) -> None:
        each = [response] if isinstance(response, FalconQError) else response.each()
        if errors := [one for one in each if isinstance(one, FalconQError)]:
            # The planner splits a batch if partitions were added, and then some of its messages may be stored.
            is_partial = len(errors) < len(each) or len({error.code.code for error in errors}) > 1
            done(self._failure(FalconQError("unknown_outcome", "only a part has failed") if is_partial else errors[0]))
            return
        assert self._engine.outcome is not None
        index = self._engine.outcome.index if each[0].duplicate or isinstance(append, AppendKeyed) else each[0].index
        done(ProposalResult(_result(append, each), index))


def _pull_request(operation: Pull | LeasePull, deadline_ms: int) -> PullRequest:
    request = PullRequest(
        topic=operation.topic,
        consumer=operation.consumer,
        count=operation.count_max,
        bytes_max=operation.bytes_max,
        attempt=operation.attempt,
        worker=operation.worker,
        deadline_ms=deadline_ms,
    )
    if isinstance(operation, Pull):
        partition = None if operation.partition == ALL_PARTITIONS else operation.partition
        return replace(request, is_consume=True, partition=partition)
    is_shared = operation.stream is StreamKind.SHARED
    return replace(
        request,
        lease_ms=operation.lease_ms,
        level_min=operation.level_min,
        auto_commit=operation.auto_commit,
        stream=StreamTag(nonce=operation.nonce, is_shared=is_shared) if operation.stream else None,
        may_create=not isinstance(operation, LeasePullExisting),
    )


def _forwarding(operation: AckAndAppend, planned: AppendMany, _indexes: object) -> AckAndAppend:
    """Steps that only inherit the time of their outcomes are planned as a plain append."""
    if isinstance(operation, ForwardJobs) and not isinstance(planned, AppendManyKept):
        planned = AppendManyKept(**asdict(planned), keeps_ms=[0] * len(planned.parts))
    return replace(operation, append=planned)


def _keeps_its_parts(append: AppendMany) -> bool:
    """Whether an atomic batch of these messages is planned into these parts, with these expected offsets."""
    targets = {(part.partition, part.level, part.delay_ms) for part in append.parts}
    is_named = {partition for partition, _ in append.expected} <= {part.partition for part in append.parts}
    return len(targets) == len(append.parts) and is_named


def _batch(append: Append | AppendMany) -> PublishBatch:
    assert append.not_after_ms == NO_DEADLINE
    batch, options = PublishBatch(append.topic, may_create=append.may_create), NO_OPTIONS
    if isinstance(append, AppendMany):
        batch.is_atomic, batch.idempotency_key = True, append.dedupe_id and append.dedupe_id.name
        parts, expected = append.parts, dict(append.expected)
    else:
        parts, expected = [Part(append.partition, append.level, append.count, append.records)], {}
    if isinstance(append, AppendKeyed):
        batch.idempotency_key = append.key
    elif isinstance(append, AppendDeduped) and append.dedupe_id.sequence:
        options = Options(producer=Producer(id=append.dedupe_id.name, sequence=append.dedupe_id.sequence))
    elif isinstance(append, AppendDeduped):
        options = Options(idempotency_key=append.dedupe_id.name)
    keeps_ms = append.keeps_ms if isinstance(append, AppendManyKept) else [0] * len(parts)
    for part, keep_ms in zip(parts, keeps_ms, strict=True):
        own = replace(
            options,
            partition=None if append.routed_by else part.partition,
            delay_ms=part.delay_ms,
            ttl_ms=part.ttl_ms,
            keep_outcome_ms=keep_ms,
            expected_last_offset=expected.get(part.partition),
        )
        for record in iter_records(part.records):
            batch.add(record.message, part.level, record.key, record.headers, None if own == NO_OPTIONS else own)
    return batch


def _result(append: Append | AppendMany, each: list[Published]) -> Appended | AppendedMany | AppendedKeyed | Duplicate:
    """Returns what the response says, in the terms of the operation. Of a split batch, it describes the first part."""
    first = each[0]
    if isinstance(append, AppendKeyed):
        new = [one for one in each if not one.duplicate]
        others = {number: _duplicate(one, _appended(one, 1)) for number, one in enumerate(each) if one.duplicate}
        return AppendedKeyed(_appended(new[0], len(new)) if new else None, others)
    if first.id is None:
        return Duplicate(first.topic, None, 0)
    result = _appended(first, sum((one.index, one.partition) == (first.index, first.partition) for one in each))
    if isinstance(append, AppendMany) and len(append.parts) > 1:
        places, start = [], 0
        for part in append.parts:
            own = _appended(each[start], part.count)
            places.append(BatchPosition(own.partition, own.level, own.base_offset, own.count, own.due_ms))
            start += part.count
        result = AppendedMany(first.topic, places, result.first_id, result.timestamp_ms)
    return _duplicate(first, result) if first.duplicate else result


def _appended(first: Published, count: int) -> Appended:
    offset, number = -1 if first.offset is None else first.offset, int(first.id.partition(".")[2])
    due_ms = first.due_ms or 0
    return Appended(first.topic, first.partition, first.level, offset, count, number, first.timestamp_ms, due_ms)


def _duplicate(published: Published, first: Appended | AppendedMany) -> Duplicate:
    return Duplicate(published.topic, first, int(published.id.partition(".")[0]))
