"""What the native API shows of SQS queues."""

from collections.abc import Mapping, Sequence

import msgspec

from falconq_cluster.server.machine.views.sqs_queues import QueueCounts


class QueueSummary(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """An SQS queue's own settings. For SQS clients they apply instead of the settings of the queue's topic."""

    name: str
    is_fifo: bool
    visibility_ms: int
    delay_ms: int
    dead_letter_queue: str | None
    """The topic of its dead-letter queue, or None if no redrive policy names one that exists."""
    receives_max: int | None
    is_dead_letter_queue: bool


class QueueInfo(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A queue with all its attributes."""

    topic: str
    summary: QueueSummary
    attributes: Mapping[str, str]
    tags: Mapping[str, str]
    owns_topic: bool
    counts: QueueCounts
    sources: Sequence[str]
    """The topics of the queues that send their dead letters to this queue, as far as the caller may see them."""
    index: int | None = None
    is_new: bool = False
