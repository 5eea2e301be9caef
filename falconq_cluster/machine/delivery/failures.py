"""A consumer's failed deliveries: how many there were, and the last errors that its workers gave.

The count is in the consumer's row. The errors have a row of their own, which only views read, so they take no memory.
"""

from __future__ import annotations

from falconq_cluster.machine.format import keys
from falconq_cluster.machine.format.rows import ErrorsRow, LastError, decode_row, encode_row
from falconq_cluster.machine.state.buffered_rows import BufferedRows
from falconq_cluster.machine.state.state import ConsumerState, TopicState
from falconq_cluster.machine.transaction import Transaction
from falconq_cluster.machine.versions import FAILURE_DETAILS_VERSION

ERRORS_MAX = 5
"""A consumer remembers this many different errors."""
ERROR_BYTES_MAX = 500
"""An error is cut to this length, because it is in memory while its message is delivered again."""


def shortened(error: str) -> str:
    """Returns as much of the error as is kept."""
    return error.encode()[:ERROR_BYTES_MAX].decode(errors="ignore")


def count_failures(tx: Transaction, topic: TopicState, consumer: ConsumerState, count: int, error: str = "") -> None:
    """Counts deliveries that ended in a nack, a rejection or an expired lease."""
    if not count or tx.state.cluster.version < FAILURE_DETAILS_VERSION:
        return
    consumer.failed_count += count
    tx.consumer_changed(topic, consumer)
    if error := shortened(error):
        rows = tx.key_store.rows
        known = {each.text: each for each in last_errors(rows, topic, consumer)}
        before = known.pop(error, None)
        newest = LastError(error, tx.log_time_ms, count + (0 if before is None else before.count))
        row = ErrorsRow((newest, *known.values())[:ERRORS_MAX])
        rows.put(keys.errors_key(topic.number, consumer.number), encode_row(row))


def last_errors(rows: BufferedRows, topic: TopicState, consumer: ConsumerState) -> tuple[LastError, ...]:
    """Returns the consumer's last errors, the newest first."""
    value = rows.get(keys.errors_key(topic.number, consumer.number)) if consumer.failed_count else None
    return () if value is None else decode_row(value, ErrorsRow).errors
