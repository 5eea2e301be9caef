"""A view of leases: what each worker of a consumer holds.

Rules:
- All messages of one pull, or of one event stream, have the same holder.
- Whoever knows a lease's nonce can settle its messages, so only a digest of the nonce is shown.
"""

from collections.abc import Iterator
from hashlib import blake2b
from itertools import islice
from typing import NamedTuple

import msgspec

from falconq_cluster.server.machine.state.leases_in_flight import InFlight

EXAMINED_MAX = 2_000
"""Messages in flight that one view looks at: about 2 ms."""
HOLDERS_MAX = 100


class HolderView(msgspec.Struct, gc=False):
    """The leases of one pull or stream."""

    name: str
    nonce: bytes
    is_stream: bool
    partition: int
    offset: int
    """`partition` and `offset` are the lowest position among the holder's messages."""
    until_ms: int
    """Log time at which the first of its leases ends."""
    running_ms: int | None = None
    """The age of its oldest lease, if that is known."""
    count: int = 0
    redelivered_count: int = 0


class LeasesView(msgspec.Struct, frozen=True, gc=False):
    """The holders of a consumer's messages, ordered by the earliest end of their leases."""

    holders: list[HolderView]
    is_complete: bool


class LeaseGroup(NamedTuple):
    """One leased message, or `size` messages that were leased together. The position is that of the first."""

    nonce: bytes
    partition: int
    offset: int
    size: int
    started_ms: int
    """The elapsed time at which the lease began, or 0 if it is not known, as before cluster version 10."""


def running_leases(in_flight: InFlight, elapsed_ms: int) -> Iterator[list[LeaseGroup]]:
    """Yields all leases that last beyond this elapsed time, in short steps. The state may change between them."""
    messages = in_flight.without_implied()
    for start in range(0, len(messages), EXAMINED_MAX // 2):
        step = []
        for held in messages[start : start + EXAMINED_MAX // 2]:
            row = held.row
            if row.nonce and not row.reason and row.until_ms > elapsed_ms:
                run = in_flight.runs.find(held.partition, held.offset)
                size = 1 if run is None else run.members.bit_count()
                started_ms = 0 if row.received is None else row.received[1]
                step.append(LeaseGroup(row.nonce, held.partition, held.offset, size, started_ms))
        yield step


def leases_view(in_flight: InFlight, *, elapsed_ms: int, ahead_ms: int) -> LeasesView:
    """The leases that last beyond this elapsed time; `ahead_ms` is `Machine.ahead_ms`."""
    holders: dict[bytes, HolderView] = {}
    is_complete = len(in_flight) <= EXAMINED_MAX
    for held in islice(in_flight, EXAMINED_MAX):
        row = held.row
        if not row.nonce or row.reason or row.until_ms <= elapsed_ms:
            continue
        until_ms = row.until_ms + ahead_ms
        if row.nonce not in holders:
            if len(holders) == HOLDERS_MAX:
                is_complete = False
                continue
            name = blake2b(row.nonce, digest_size=4).hexdigest()
            holders[row.nonce] = HolderView(name, row.nonce, bool(row.number), held.partition, held.offset, until_ms)
        holder = holders[row.nonce]
        holder.partition, holder.offset = min((holder.partition, holder.offset), (held.partition, held.offset))
        holder.until_ms = min(holder.until_ms, until_ms)
        if row.received is not None:
            holder.running_ms = max(holder.running_ms or 0, elapsed_ms - row.received[1])
        holder.count += 1
        holder.redelivered_count += row.acquired_count > 1
    return LeasesView(sorted(holders.values(), key=lambda each: (each.until_ms, each.name)), is_complete)
