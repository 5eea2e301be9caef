"""Marks the record of a job's death (`DeadRow`) as outdated when its consumer receives the same message again.

Unless the outcome is kept, an acknowledgement shows only in the cursor, which the next seek replaces. Without the mark,
a lookup would then report the job as dead. Only messages from before a consumer's start or last seek are checked.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.delivery.queue import Taken
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.job_rows import DeadRow
from falconq_cluster.server.machine.format.records import read_batch_header
from falconq_cluster.server.machine.format.row_codec import decode_row, encode_row
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.transaction import Transaction


def note_replayed(tx: Transaction, topic: TopicState, consumer: ConsumerState, taken: Taken) -> None:
    partition, batch, header = -1, None, None
    for found in (each for each in taken.joined_fresh() if each.offset < consumer.replays_below):
        # The turns of keys may take hundreds of ranges from one large batch, which must be read only once.
        if batch is None or header is None or found.partition != partition or found.offset >= batch.end:
            partition, level = found.partition, topic.partitions[found.partition].levels[found.level]
            batch = level.batch_of(tx.reader, found.batch_offset, found.offset)
            header = read_batch_header(tx.stored(keys.batch_key(level.prefix, batch)))
        number = header.first_id + found.offset - batch.base
        end = keys.job_key(keys.DEAD_JOB, topic.number, header.log_index, number + found.count)
        while key := _next(tx, topic, keys.job_key(keys.DEAD_JOB, topic.number, header.log_index, number), end):
            number = keys.read_job_key(key)[1]
            _mark(tx, keys.job_key(keys.DEAD_JOB, topic.number, header.log_index, number, consumer.name))
            number += 1


def note_edited(tx: Transaction, topic: TopicState, log_index: int, number: int) -> None:
    """Marks every record of an edited message's death (`DeadRow`) as outdated, since all consumers get it again.

    Pulls set that mark only for old offsets, and an edit gives the message a new one.
    """
    if not topic.history_count:
        return
    start, end = keys.job_range(keys.DEAD_JOB, topic.number, log_index, number)
    while key := _next(tx, topic, start, end):
        _mark(tx, key)
        start = key + b"\0"


def _next(tx: Transaction, topic: TopicState, start: bytes, end: bytes) -> bytes | None:
    """Returns the first key of a dead job from `start` on and before `end`, or None.

    Each call scans to the end of the topic, so that successive calls share one open scan.
    """
    key = tx.key_store.rows.first_key(start, keys.topic_range(keys.DEAD_JOB, topic.number)[1])
    return key if key is not None and key < end else None


def _mark(tx: Transaction, key: bytes) -> None:
    if (value := tx.key_store.rows.get(key)) is not None and (dead := decode_row(value, DeadRow)).is_counted:
        tx.key_store.rows.put(key, encode_row(replace(dead, is_replayed=True)))
