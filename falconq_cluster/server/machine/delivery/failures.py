"""A consumer's failed deliveries: how many there were, and the last errors that its workers gave.

The count is in the consumer's row. The errors have a row of their own, which only views read, so they take no memory.
"""

import re

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import ErrorsRow, LastError
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import FAILURE_DETAILS_VERSION

ERRORS_MAX = 5
"""A consumer remembers this many different errors."""
ERROR_BYTES_MAX = 500
"""An error is cut to this length, because it stays in memory while its message is delivered again."""
TRACEBACK_BYTES_MAX = 1000
"""A traceback is cut to this length, because it stays in memory while its message is delivered again."""
_VALUE = re.compile(r"""[0-9'"@]""")


def shortened(error: str) -> str:
    """Returns as much of the error as is kept."""
    return error.encode()[:ERROR_BYTES_MAX].decode(errors="ignore")


def shortened_traceback(traceback: bytes) -> str:
    """Returns as much of the traceback's end as is kept, in whole lines if there are several."""
    text = traceback[-TRACEBACK_BYTES_MAX:].decode(errors="ignore")
    return text if len(traceback) <= TRACEBACK_BYTES_MAX else text.partition("\n")[2] or text


def count_failures(
    tx: Transaction,
    topic: TopicState,
    consumer: ConsumerState,
    count: int,
    error: str = "",
    position: tuple[int, int] | None = None,
) -> None:
    """Counts deliveries that ended in a nack, a rejection or an expired lease, and remembers the error.

    `position` is the partition and offset of the message that had the error.
    """
    if not count or tx.state.cluster.version < FAILURE_DETAILS_VERSION:
        return
    consumer.failed_count += count
    tx.consumer_changed(topic, consumer)
    if error := shortened(error):
        rows = tx.key_store.rows
        known = {each.text: (each, at) for each, at in last_errors(rows, topic, consumer)}
        before = known.pop(error, None)
        newest = LastError(error, tx.log_time_ms, count + (0 if before is None else before[0].count))
        kept = [(newest, position), *known.values()]
        if len(kept) > ERRORS_MAX:
            del kept[_least_telling([each.text for each, _ in kept]) if tx.follows_jobs else -1]
        errors, positions = zip(*kept, strict=True)
        row = ErrorsRow(errors, positions if tx.follows_jobs else ())
        rows.put(keys.errors_key(topic.number, consumer.number), encode_row(row))


def _least_telling(errors: list[str]) -> int:
    """Returns the index of the error to forget. `errors` has the newest first.

    This is the oldest error that equals a newer one apart from words with digits, quotes or `@`, or else the oldest of
    all. So errors that differ only in an order number can't push all others out.
    """
    shapes = [[word for word in error.split(" ") if not _VALUE.search(word)] for error in errors]
    return next((index for index in reversed(range(len(shapes))) if shapes[index] in shapes[:index]), -1)


def last_errors(
    rows: BufferedRows, topic: TopicState, consumer: ConsumerState
) -> list[tuple[LastError, tuple[int, int] | None]]:
    """Returns the consumer's last errors, the newest first, each with the position of its last message if known."""
    value = rows.get(keys.errors_key(topic.number, consumer.number)) if consumer.failed_count else None
    row = ErrorsRow(()) if value is None else decode_row(value, ErrorsRow)
    return list(zip(row.errors, row.positions or [None] * len(row.errors), strict=True))
