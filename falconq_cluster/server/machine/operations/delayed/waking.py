"""Ends the wait of a delayed step, which is a final job or a question."""

from collections.abc import Mapping

from falconq_cluster.server.machine.commands.append import Part
from falconq_cluster.server.machine.format.keys import Waiting
from falconq_cluster.server.machine.format.records import iter_records, pack_record, read_headers, write_headers
from falconq_cluster.server.machine.operations.append import store
from falconq_cluster.server.machine.operations.delayed.waiting import take_out
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.transaction import Transaction


def wake(
    tx: Transaction, topic: TopicState, waiting: Waiting, number: int, headers: Mapping[str, str] | None = None
) -> None:
    """Moves the message with this number in its id into its level, with these further headers.

    Like any delayed message, it enters even if the topic is full.
    """
    row = take_out(tx, topic, waiting, number)
    records = row.records
    tx.edit_bytes += len(records)
    if headers:
        record = next(iter_records(records))
        records = pack_record(record.message, record.key, write_headers({**read_headers(record.headers), **headers}))
    store(tx, topic, Part(row.partition, row.level, 1, records, ttl_ms=row.ttl_ms), (waiting.log_index, number))
