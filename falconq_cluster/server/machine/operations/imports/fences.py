"""Extends the leases of a moving family by the time for which its requests were refused (the fence).

Workers can't settle or extend leases during that time. It begins when the family's home learns of the fence, and its
start is copied with the family. The shard that serves the family next adds the fence's whole duration to the leases
that were running.

That is done in one entry, which would take too long for a large family. So the target adds a fixed *grace* to each of a
large family's leases while it copies them, and counts the fence as beginning that much later. The leases must then be
extended again only if the fence lasts longer than the grace. A lease that has just ended gets the grace too, because it
may have ended during the fence. That is safe, since nobody else holds its job.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.directory import NOWHERE, Home
from falconq_cluster.server.machine.delivery.consumers import add_in_flight
from falconq_cluster.server.machine.events import InFlightChanged
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import AttemptRow, InFlightRow, LeaseRunRow
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.format.shard_rows import FenceRow
from falconq_cluster.server.machine.operations.homes import topics_of
from falconq_cluster.server.machine.state.attempts import Attempt
from falconq_cluster.server.machine.state.lease_runs import LeaseRun
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import LARGE_MOVES_VERSION

LARGE_ROWS_MIN = 1_500
"""A family counts as large, and its leases get `GRACE_MS` added while they are copied, if it has at least this many
leases, topics, consumers and schedules together."""
GRACE_MS = 5_000


def grace_ms_of(rows_count: int) -> int:
    return GRACE_MS if rows_count >= LARGE_ROWS_MIN else 0


def with_grace(key: bytes, value: bytes, grace_ms: int) -> bytes:
    """Extends a copied row if it has a lease."""

    def extended(lease: InFlightRow) -> InFlightRow:
        return replace(lease, until_ms=lease.until_ms + grace_ms) if lease.nonce else lease

    if key.startswith(keys.LEASE):
        return encode_row(extended(decode_row(value, InFlightRow)))
    if key.startswith(keys.LEASE_RUN):
        run = decode_row(value, LeaseRunRow)
        return encode_row(replace(run, lease=extended(run.lease)))
    if key.startswith(keys.ATTEMPT) and (attempt := decode_row(value, AttemptRow)).leased_until_ms:
        return encode_row(replace(attempt, leased_until_ms=attempt.leased_until_ms + grace_ms))
    return value


def follow_fence(tx: Transaction, home: Home) -> None:
    """Follows a change of the family's directory entry, which may begin or end a move.

    When its requests stop, this records the time. When they resume here, it adds the time since to the running leases.
    """
    state, is_own = tx.state, home.shard == tx.state.directory.copy.number
    known = state.fenced.get(home.family)
    if home.moving_to != NOWHERE:
        if is_own and known is None:
            record_fence(tx, home.family, tx.elapsed_ms, home.position)
    elif known is not None:
        del state.fenced[home.family]
        tx.delete(keys.FENCE + home.family.encode())
        is_covered = tx.elapsed_ms <= known.since_ms and state.cluster.version >= LARGE_MOVES_VERSION
        for name in topics_of(state, home.family) if is_own and not is_covered else ():
            for consumer in state.topics[name].consumers.values():
                if len(consumer.in_flight) or len(consumer.attempts):
                    _resume(tx, state.topics[name], consumer, known.since_ms)


def record_fence(tx: Transaction, family: str, since_ms: int, position: int) -> None:
    row = tx.state.fenced[family] = FenceRow(since_ms, position)
    tx.put(keys.FENCE + family.encode(), row)


def _resume(tx: Transaction, topic: TopicState, consumer: ConsumerState, since_ms: int) -> None:
    in_flight, fenced_ms = consumer.in_flight, max(tx.elapsed_ms - since_ms, 0)
    singles = [held for held in in_flight if not in_flight.runs.find(held.partition, held.offset)]
    for held in sorted(singles, key=lambda held: (held.partition, held.offset)):
        if held.row.nonce and held.row.until_ms > since_ms:
            extended = replace(held.row, until_ms=held.row.until_ms + fenced_ms)
            add_in_flight(tx, topic, consumer, (held.partition, held.offset), extended)
    for run in [run for run in in_flight.runs if run.lease.until_ms > since_ms]:
        lease = replace(run.lease, until_ms=run.lease.until_ms + fenced_ms)
        longer = LeaseRun(run.partition, run.base, lease, run.members)
        while run.members:
            in_flight.drop_from_run(run, run.first_offset, run.count_from(run.first_offset))
        in_flight.put_run(longer)
        tx.run_changed(topic, consumer, longer)
    for attempt in [each for each in consumer.attempts if each.row.leased_until_ms > since_ms]:
        row = replace(attempt.row, leased_until_ms=attempt.row.leased_until_ms + fenced_ms)
        consumer.attempts.update(Attempt(attempt.number, row))
        tx.put(keys.attempt_key(topic.number, consumer.number, attempt.number), row)
    tx.events.append(InFlightChanged(topic.name, consumer.name))
