"""Gives a retried pull the leases of its first try, whose response was lost.

A client may give its pull a random id. The nonce that is stored with each lease is a hash of that id, so any node can
find the leases again. It is a hash because lease ids show the nonce, and whoever knew the pull's id could fetch all its
messages.

The node first learns of everything that is committed, and then extends the leases that it finds, so that the client has
a whole lease time. A first try that is committed even later is not found; its leases expire, as they would without an
id.

A delivery rate counted the first try at its own time, so handing out its messages later could exceed the rate. The node
therefore releases the leases of a consumer with a rate, and the retry goes on as an ordinary pull. It also releases a
unique job whose replacement another worker has received meanwhile, and the next pull cancels that job (P28).

A pull over several topics is a pull from each of them. Its retry returns the leases in all of them, and takes new
messages only if there are none.
"""

from collections.abc import Sequence
from hashlib import blake2b

from msgspec.structs import replace

from falconq_cluster.server.broker.api.deliveries import Deliveries
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.delivery.results import leased
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.deliver import Leased, LeasedRange, Range, Settle, SettleItem, SettleKind
from falconq_cluster.server.machine.delivery.consumers import lease_ms_of
from falconq_cluster.server.machine.operations.leases.pull_and_settle import NONCE_BYTES
from falconq_cluster.server.machine.state.leases_in_flight import InFlightMessage, Phase


def nonce_of(pull_id: str) -> bytes:
    return blake2b(pull_id.encode(), digest_size=NONCE_BYTES).digest()


def holding(engine: BrokerEngine, parts: Sequence[PullRequest]) -> list[PullRequest]:
    """Takes a retried pull as one request per topic, and returns those for which the first try holds leases.

    The `count` of each returned request is the number of those leases. Together the counts never exceed the pull's
    limit, although several earlier tries may have leased more.
    """
    found, left_count = [], parts[0].count
    for part in parts:
        if count := min(len(_held(engine, part)), left_count):
            found.append(replace(part, count=count))
            left_count -= count
    return found


def settlement(engine: BrokerEngine, request: PullRequest) -> Settle:
    """Returns the operation that renews or releases the leases of a request that `holding` has just returned."""
    held = _held(engine, request)
    topic = engine.views().state.topics[request.topic]
    consumer = topic.consumers[request.consumer]
    overtaken = engine.views().overtaken(request.topic, request.consumer, [*map(_range_of, held)])
    items = []
    for each in held:
        if consumer.rates is None and (each.partition, each.offset) not in overtaken:
            kind, duration_ms = SettleKind.EXTEND, request.lease_ms or lease_ms_of(topic, consumer)
        else:
            kind, duration_ms = SettleKind.RELEASE, 0
        items.append(SettleItem(kind, each.partition, each.offset, each.row.nonce, duration_ms))
    return Settle(NO_DEADLINE, request.topic, request.consumer, items)


def redelivered(engine: BrokerEngine, request: PullRequest, index: int) -> Deliveries | None:
    """Returns the messages that the first try still holds, or None."""
    held, raft = _held(engine, request), engine.raft
    if not held:
        return None
    ranges = [LeasedRange(_range_of(each), each.row.failed_count + 1, each.row.acquired_count) for each in held]
    expires_ms = raft.log_time_ms() + min(each.row.until_ms for each in held) - raft.elapsed_ms()
    result = Leased(request.topic, request.consumer, ranges, held[0].row.nonce, expires_ms)
    return leased(engine.views(), request, result, index)


def _range_of(held: InFlightMessage) -> Range:
    return Range(held.partition, held.row.level, held.row.batch_offset, held.offset, 1)


def _held(engine: BrokerEngine, request: PullRequest) -> list[InFlightMessage]:
    """Returns the stored messages that are leased under the request's id, in the order of their offsets."""
    topic = engine.views().state.topics.get(request.topic)
    consumer = None if topic is None else topic.consumers.get(request.consumer)
    if topic is None or consumer is None:
        return []
    nonce, now_ms = nonce_of(request.pull_id), engine.raft.elapsed_ms()
    if request.worker_info is not None:
        nonce = request.worker_info.tagged(nonce)
    held = [
        each
        for each in consumer.in_flight.with_nonce(nonce)
        if each.phase is Phase.LEASED
        and each.row.until_ms > now_ms
        and not topic.partitions[each.partition].levels[each.row.level].is_trimmed(each.offset)
    ]
    return sorted(held, key=lambda each: (each.partition, each.offset))[: request.count]
