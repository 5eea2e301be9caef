"""Lease ids, and the requests that acknowledge, nack, reject, extend or release leases.

A lease id holds the message's position and the nonce of the pull that delivered it, which is 128 random bits (P14). So
only a client that received the id can settle the message. A range id stands for the leases of consecutive offsets,
except those that the same request also names singly. An invalid lease fails alone, and the others are settled.
"""

import re
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from itertools import pairwise
from operator import attrgetter, itemgetter

from msgspec.structs import astuple, replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.deliveries import lease_id
from falconq_cluster.server.broker.api.publish import ForwardRequest
from falconq_cluster.server.broker.api.settlements import ActionKind, FailedAction, LeaseAction, Settled, SettleRequest
from falconq_cluster.server.broker.publish.partitioner import level_of
from falconq_cluster.server.machine.commands.base import NO_DEADLINE
from falconq_cluster.server.machine.commands.deliver import (
    AckRanges,
    LeaseRange,
    LeaseSettled,
    Range,
    SettleItem,
    SettleKind,
)
from falconq_cluster.server.machine.format.topic_rows import TopicRow
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.operations.leases.pull_and_settle import NONCE_BYTES

_OFFSET = "(0|[1-9][0-9]{0,18})"
_LEASE_ID = re.compile(rf"(0|[1-9][0-9]{{0,9}})\.{_OFFSET}(?:-{_OFFSET})?\.([0-9a-f]{{{2 * NONCE_BYTES}}})", re.ASCII)
_KINDS = {kind: SettleKind(kind) for kind in ActionKind}
_ACK, _POSITION, _ORDER = ActionKind.ACK, attrgetter("partition", "offset"), itemgetter(0)
_SPAN = attrgetter("partition", "offset", "count")
COUNT_MAX = MachineLimits().lease_count_max
Lease = tuple[int, int, bytes]
"""(partition, offset, nonce)."""


def range_id(leases: LeaseRange) -> str:
    """Returns the id that settles all these messages."""
    last = f"-{leases.offset + leases.count - 1}" if leases.count > 1 else ""
    return f"{leases.partition}.{leases.offset}{last}.{leases.nonce.hex()}"


def joint_lease_ids(ranges: Iterable[Range], nonce: bytes) -> list[str]:
    """Returns as few ids as possible for all leases of one pull."""
    joined: list[list[int]] = []
    last = [-1, 0, 0]
    for partition, offset, count in sorted(map(_SPAN, ranges)):
        if partition == last[0] and offset == last[1] + last[2] and last[2] + count <= COUNT_MAX:
            last[2] += count
        else:
            joined.append(last := [partition, offset, count])
    return [range_id(LeaseRange(partition, offset, count, nonce)) for partition, offset, count in joined]


def _joined(ranges: Iterable[LeaseRange]) -> list[LeaseRange]:
    """Joins each range with the previous one if it continues it."""
    joined: list[LeaseRange] = []
    following: Lease | None = None
    for each in ranges:
        if following == (each.partition, each.offset, each.nonce) and joined[-1].count + each.count <= COUNT_MAX:
            joined[-1] = replace(joined[-1], count=joined[-1].count + each.count)
        else:
            joined.append(each)
        following = each.partition, each.offset + each.count, each.nonce
    return joined


def read_lease_id(text: str) -> list[Lease]:
    """Returns the leases that an id stands for. Raises: bad_request if the text is not a lease id."""
    leases = _read_range(text)
    return [(leases.partition, offset, leases.nonce) for offset in leases.offsets]


def _read_range(text: str) -> LeaseRange:
    match = _LEASE_ID.fullmatch(text)
    if match is None:
        raise FalconQError("bad_request", "this is not a lease id; a pull returns one with each message, as lease.id")
    partition, first, nonce = int(match[1]), int(match[2]), bytes.fromhex(match[4])
    last = first if match[3] is None else int(match[3])
    if not first <= last < first + COUNT_MAX:
        raise FalconQError("bad_request", f"a lease id must stand for 1 to {COUNT_MAX} leases; use the ids of a pull")
    return LeaseRange(partition, first, last - first + 1, nonce)


def leases_of(request: ForwardRequest) -> list[Lease]:
    """Returns the leases that the request names, in order. Raises: bad_request."""
    _check_count(sum(_read_range(name).count for name in request.lease_ids))
    return [lease for name in request.lease_ids for lease in read_lease_id(name)]


def _check_count(count: int) -> None:
    """Raises: bad_request. Call this before expanding range ids, because a small request can name 160,000 leases."""
    if count > COUNT_MAX:
        text = f"the request names {count} leases or more; at most {COUNT_MAX} are settled at a time"
        raise FalconQError("bad_request", text)


def key_of(leases: Sequence[Lease]) -> str:
    """Returns the idempotency key of a forward of these leases. Its leading space keeps it apart from clients' keys."""
    names = ",".join(sorted(lease_id(*lease) for lease in leases))
    return f" {blake2b(names.encode(), digest_size=NONCE_BYTES).hexdigest()}"


class Settlement:
    """Translates a client's request into the items of a `Settle` operation, and its result back."""

    def __init__(self, request: SettleRequest, topic: TopicRow, progress_bytes_max: int = 0) -> None:
        """Raises: bad_request, if the request names too many leases."""
        self._request = request
        self._failed: list[tuple[int, FailedAction]] = []
        self._action_indexes: list[int] = []
        """For each item of the operation, the index of its action in the request."""
        self.items: list[SettleItem] = []
        named: set[str] = set()
        named_count = 0
        for position, action in enumerate(request.actions):
            try:
                priority = (
                    -1
                    if action.priority is None
                    else level_of(action.priority, topic.config.levels, topic.default_priority)
                )
                partition, first, count, nonce = astuple(_read_range(action.lease_id))
                if count > 1 and (action.result or action.result_error):
                    raise FalconQError("bad_request", "a result belongs to one message; send it with its lease.id")
                if action.progress:
                    _check_progress(action, count, progress_bytes_max)
            except FalconQError as error:
                self._failed.append((position, FailedAction(action.lease_id, error.code.code, error.message)))
                continue
            named_count += count
            offsets: Sequence[int] = (first,)
            if count > 1:
                named = named or {each.lease_id for each in request.actions if not each.progress}
                offsets = [at for at in range(first, first + count) if lease_id(partition, at, nonce) not in named]
            kind = _KINDS[action.kind]
            for offset in offsets:
                self.items.append(SettleItem(kind, partition, offset, nonce, action.ms, priority, action.reason))
                self._action_indexes.append(position)
            # Bound the work also for overlapping ranges. A valid request names a lease at most twice, once singly and
            # once in a range, so `named_count` may reach twice the limit.
            _check_count(max(len(self.items), named_count - COUNT_MAX))
        if len(self.items) > 1 and all(action.kind is _ACK for action in request.actions):
            # Sort the items, because the machine acknowledges a run of neighbouring offsets at the cost of one.
            ordered = sorted(zip(map(_POSITION, self.items), self._action_indexes, self.items, strict=True), key=_ORDER)
            self._action_indexes, self.items = [each[1] for each in ordered], [each[2] for each in ordered]

    @property
    def actions(self) -> list[LeaseAction]:
        """The action of each item."""
        return [self._request.actions[index] for index in self._action_indexes]

    def settled(self, result: LeaseSettled | None, index: int) -> Settled:
        """Returns the client's `Settled`. `result` is None if there was nothing to propose."""
        refused = [] if result is None else result.failed
        for number, code, detail in refused:
            item = self.items[number]
            action = FailedAction(lease_id(item.partition, item.offset, item.nonce), code, detail)
            self._failed.append((self._action_indexes[number], action))
        failed = [action for _, action in sorted(self._failed, key=itemgetter(0))] if self._failed else []
        cancelled = () if result is None or not result.cancelled else self._lease_ids(result.cancelled)
        unpaused = () if result is None or not result.unpaused else self._lease_ids(result.unpaused)
        ok_count = len(self.items) - len(refused)
        return Settled(ok_count=ok_count, failed=failed, index=index, cancelled=cancelled, unpaused=unpaused)

    def _lease_ids(self, numbers: Sequence[int]) -> list[str]:
        """Returns the distinct lease ids of these items. A progress report and an extension may name the same lease."""
        items = (self.items[number] for number in numbers)
        return list(dict.fromkeys(lease_id(item.partition, item.offset, item.nonce) for item in items))


def _check_progress(action: LeaseAction, count: int, bytes_max: int) -> None:
    """Raises: bad_request."""
    if count > 1:
        raise FalconQError("bad_request", "progress belongs to one message; send it with its lease.id")
    if len(action.progress) > bytes_max:
        text = f"the progress has {len(action.progress)} bytes, and progress_bytes_max is {bytes_max}"
        raise FalconQError("bad_request", text)


def as_ack_ranges(request: SettleRequest) -> AckRanges | None:
    """Returns the compact operation for a request that only acknowledges several distinct leases, or else None.

    Its leases have the order of a `Settlement`'s items, because the result names the failed ones by their positions.
    """
    if len(request.actions) == 1 and "-" not in request.actions[0].lease_id:
        return None
    if request.has_details or any(action.kind is not ActionKind.ACK for action in request.actions):
        return None
    try:
        ranges = _joined(_read_range(action.lease_id) for action in request.actions)
    except FalconQError:
        return None
    ordered = sorted(ranges, key=attrgetter("partition", "offset"))
    if any(one.partition == other.partition and other.offset in one.offsets for one, other in pairwise(ordered)):
        return None
    operation = AckRanges(NO_DEADLINE, request.topic, request.consumer, ordered)
    return operation if 1 < operation.count <= COUNT_MAX else None
