"""Checks the quotas on what topics hold, and builds the error messages of all quotas."""

from collections.abc import Mapping, Sequence

from falconq_cluster.server.machine.commands.append import Append, Part, has_delay
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.room.remedies import remedy
from falconq_cluster.server.machine.room.rule import NEW_WORK, Claim, Usage, fits, leases_that_fit
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import BOUNDED_MOVES_VERSION, RESERVE_VERSION

QUOTA_EXCEEDED = "quota_exceeded"
STORED_BYTES, REMEMBERED_KEYS, IN_FLIGHT = "storedBytes", "rememberedKeys", "inFlight"
"""Names of quotas, as in HTTP."""


def exceeded(whose: str, quota: str, most: int, advice: str) -> str:
    """Returns the text of a quota refusal. `whose` names the quota's owner, such as "topic 'orders'"."""
    return f"{whose} has used up its quota {quota}, which is {most}: {advice}, or ask an administrator to raise it"


def no_room(stored_bytes: int, size: int, advice: str = "remove messages or shorten retention") -> str:
    """Returns the usage and the advice for the refusal of `size` more bytes."""
    return f"{stored_bytes} bytes are stored, and {size} more don't fit; {advice}"


def stored_usage(topic: TopicState) -> Usage:
    """Returns what counts toward the topic's quota `storedBytes`."""
    backlog, stored_bytes = topic.retained_bytes + topic.delayed_bytes, topic.stored_bytes
    return Usage(topic.quotas.stored_bytes, stored_bytes, backlog, stored_bytes - backlog, delayed=topic.delayed_bytes)


def refusal_of_stored(
    tx: Transaction,
    topic: TopicState,
    size: int,
    claim: Claim = NEW_WORK,
    above_mark: int | None = None,
    parts: Sequence[Append | Part] = (),
) -> Refused | None:
    """Returns a refusal if `size` more bytes exceed the topic's quota. Accepted work gives its `parts`."""
    if not topic.quotas.stored_bytes:
        return None
    behind, count = 0 if has_delay(parts, tx.log_time_ms) else topic.delayed_bytes, sum(part.count for part in parts)
    most, stored_bytes, *_ = usage = stored_usage(topic)._replace(above_mark=above_mark, behind=behind)
    claim = claim.under(covers_source=claim.source == topic.name)
    if fits(usage, size, claim, claim.freed_bytes, count):
        return None
    advice = no_room(stored_bytes, size, remedy(tx, topic, usage, usage.remains))
    return _refused(topic.name, STORED_BYTES, most, advice)


def refusal_of_moved(tx: Transaction, topic: TopicState, size: int) -> Refused | None:
    """Like `refusal_of_stored`, for a message that a move or a change stores again."""
    return refusal_of_stored(tx, topic, size) if tx.state.cluster.version >= BOUNDED_MOVES_VERSION else None


def refusal_of_redriven(tx: Transaction, topic: TopicState, size: int) -> Refused | None:
    """Like `refusal_of_stored`, for dead letters that a redrive returns.

    If the topic has histories of dead jobs, only its backlog counts. Otherwise those histories could fill the quota and
    block the retry of their own jobs.
    """
    most, _, backlog, *_ = stored_usage(topic)
    if tx.state.cluster.version >= RESERVE_VERSION and topic.history_count and backlog + size <= most:
        return None
    return refusal_of_moved(tx, topic, size)


def refusal_of_keys(topic: str, most: int, retry: dict[str, int]) -> Refused:
    """Returns the refusal for a topic that has used up its quota of idempotency keys. `retry` has `retryAfterMs`."""
    advice = "use producers with sequences or a shorter dedupeWindowMs"
    return _refused(topic, REMEMBERED_KEYS, most, advice, retry)


def in_flight_left(topic: TopicState, claim: Claim, own_count: int) -> int | None:
    """Returns how many more messages a consumer may lease under the topic's quota `inFlight`, or None without one.

    `own_count` is the number that the consumer has leased now.
    """
    most = topic.quotas.in_flight
    return leases_that_fit(most, topic.held_count.value, claim, own_count) if most else None


def refusal_of_in_flight(topic: TopicState) -> Refused:
    """Returns the refusal of a pull from a topic that has used up its quota `inFlight`."""
    return _refused(topic.name, IN_FLIGHT, topic.quotas.in_flight, "settle some messages")


def _refused(topic: str, quota: str, most: int, advice: str, retry: Mapping[str, int] = {}) -> Refused:
    return Refused(QUOTA_EXCEEDED, exceeded(f"topic {topic!r}", quota, most, advice), {quota: most, **retry})
