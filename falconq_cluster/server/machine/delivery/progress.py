"""The progress of unsettled jobs. It is only in the store, and the next delivery gets it as a checkpoint.

It belongs to the consumer's position, so a job that a seek or a redrive brings back begins without one.
"""

from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.consumer_rows import InFlightRow
from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState


def progress_of(
    rows: BufferedRows, topic: TopicState, consumer: ConsumerState, position: tuple[int, int], row: InFlightRow
) -> bytes:
    """Returns the job's last progress as JSON, or b"" if it has none."""
    return (row.has_progress and rows.get(keys.progress_key(topic.number, consumer.number, *position))) or b""


def put_progress(
    rows: BufferedRows, topic: TopicState, consumer: ConsumerState, position: tuple[int, int], progress: bytes
) -> None:
    rows.put(keys.progress_key(topic.number, consumer.number, *position), progress)


def drop_progress(rows: BufferedRows, topic: TopicState, consumer: ConsumerState, position: tuple[int, int]) -> None:
    rows.delete(keys.progress_key(topic.number, consumer.number, *position))
