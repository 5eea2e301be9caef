"""Repeated pulls: attempts are validated, remembered and expired.

Rules (P12, P13):
- An attempt is kept for its published time, never less: at the limit, new ones are refused.
- A worker has one attempt at a time. The next one has a larger number and replaces it; an earlier one that arrives
  late is refused, since nobody would receive its messages.
- Without a worker, each attempt id is kept.
- Each pull deletes a bounded number of expired attempts.
"""

from collections.abc import Sequence

from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.deliver import ATTEMPTS_FORGOTTEN_MAX
from falconq_cluster.server.machine.delivery.consumers import note_ranges
from falconq_cluster.server.machine.delivery.queue import Taken
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import AttemptRow
from falconq_cluster.server.machine.state.attempts import Attempt
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction

NAME_CHARS_MAX = 200
"""The maximum length of a worker's name, and of an attempt id (the id by which a repeated pull is recognised)."""
DIGITS_MAX = 18
"""A worker numbers its pulls (attempts) with at most this many digits, so that the number fits into 64 bits."""


def forget_over(tx: Transaction, topic: TopicState, consumer: ConsumerState, most: int = ATTEMPTS_FORGOTTEN_MAX) -> int:
    """Deletes up to `most` remembered pulls (attempts) whose time for a repetition is over; returns how many."""
    count = 0
    while count < most and (first := consumer.attempts.first()) is not None and first.is_over(tx.elapsed_ms):
        _forget(tx, topic, consumer, first)
        count += 1
    return count


def has_over(consumer: ConsumerState, now_ms: int) -> bool:
    """Whether an attempt has expired at this elapsed time. Reads only."""
    first = consumer.attempts.first()
    return first is not None and first.is_over(now_ms)


def refusal_of_attempt(tx: Transaction, consumer: ConsumerState | None, attempt: str, worker: str) -> Refused | None:
    """Returns why the attempt can't be made or repeated, or None if it can.

    `consumer` is None if it does not exist yet, and `worker` may be empty.
    """
    if len(attempt) > NAME_CHARS_MAX or len(worker) > NAME_CHARS_MAX:
        return Refused("bad_request", f"an attempt and a worker have at most {NAME_CHARS_MAX} characters each")
    if worker and not is_number(attempt):
        text = f"a worker's attempts must be whole numbers of up to {DIGITS_MAX} digits, each larger than the last"
        return Refused("bad_request", f"{text}, not {attempt!r}")
    if not attempt:
        return None
    known = None if consumer is None else consumer.attempts.find(attempt, worker)
    if known is None:
        return _refusal_of_more(tx, consumer)
    if worker and int(attempt) < int(known.row.attempt):
        text = f"worker {worker!r} has started attempt {known.row.attempt}"
        return Refused("attempt_over", f"{text}; attempt {attempt} is over, and no message was taken for it")
    return None


def is_number(attempt: str) -> bool:
    """Whether the attempt id is a whole number, as it must be if the pull names its worker."""
    return 0 < len(attempt) <= DIGITS_MAX and attempt.isascii() and attempt.isdigit()


def recalled(consumer: ConsumerState, attempt: str, worker: str) -> AttemptRow | None:
    """If this pull repeats a remembered one with the same attempt id, returns what that one delivered."""
    known = consumer.attempts.find(attempt, worker) if attempt else None
    if known is None or (worker and int(known.row.attempt) != int(attempt)):
        return None
    return known.row


def remember(
    tx: Transaction,
    topic: TopicState,
    consumer: ConsumerState,
    name: tuple[str, str],
    taken: Taken,
    counts: Sequence[tuple[int, int]] = (),
    leased_until_ms: int = 0,
) -> None:
    """Stores what a pull has delivered, so that a repetition of the pull gets the same messages.

    `name` is its (attempt id, worker). Nothing is stored without an id or without messages.
    """
    attempt, worker = name
    if not attempt or not taken.ranges:
        return
    before = consumer.attempts.find(attempt, worker)
    if before is not None:
        _forget(tx, topic, consumer, before)
    until_ms = tx.elapsed_ms + tx.limits.attempt_ms
    start_offsets = list(taken.start_offsets.items())
    row = AttemptRow(attempt, until_ms, taken.ranges, start_offsets, worker, list(counts), leased_until_ms)
    number = tx.next_number()
    consumer.attempts.add(Attempt(number, row))
    tx.put(keys.attempt_key(topic.number, consumer.number, number), row)


def _refusal_of_more(tx: Transaction, consumer: ConsumerState | None) -> Refused | None:
    own_count, limits = 0 if consumer is None else consumer.attempts.count, tx.limits
    if consumer is not None and own_count >= limits.attempts_per_consumer_max:
        text = f"the remembered attempts of consumer {consumer.name!r} count as {own_count}"
        text = f"{text}, and attempts_per_consumer_max is {limits.attempts_per_consumer_max}"
    elif tx.state.attempt_count.value >= limits.attempts_max:
        text = f"the attempts of all consumers count as {tx.state.attempt_count.value}, and attempts_max is"
        text = f"{text} {limits.attempts_max}"
    else:
        return None
    return Refused("attempts_full", f"{text}; set 'worker', which keeps only its last attempt, or retry later")


def _forget(tx: Transaction, topic: TopicState, consumer: ConsumerState, attempt: Attempt) -> None:
    consumer.attempts.drop(attempt)
    note_ranges(tx, topic, attempt.row.ranges)
    tx.delete(keys.attempt_key(topic.number, consumer.number, attempt.number))
