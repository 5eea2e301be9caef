"""Limits of the machine's state, checked while the log is applied.

Rules:
- All nodes use the same limits, so none is a node's own setting (machine/commands/capacity.py).
- The manual shows the first line of the docstring of each limit that is no setting.
"""

from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True)
class MachineLimits:
    """The same values on all nodes, changed only by a version command (P18).

    A command may carry other values for the capacity limits (machine/commands/capacity.py).
    """

    topics_max: int = 100_000
    """Deleted topics and consumers count until they are erased."""
    deletions_max: int = 100_000
    """Deletions still to erase. Beyond it, deleting or seeking a consumer and purging delayed messages get 429."""
    partitions_per_topic_max: int = 256
    """A pull over all partitions visits each, and may move a cursor in each."""
    trim_keys_max: int = 500
    """Keys that one command erases.

    That is below P12's 1,000, to stay under 5 ms.
    """
    trim_bytes_max: int = 2 * 1024 * 1024
    """Bytes of records that one command erases.

    LevelDB reads the values between the keys that it scans (P12).
    """
    move_count_max: int = 200
    """Messages that one entry dead-letters or redrives, at a key or two each."""
    move_bytes_max: int = 2 * 1024 * 1024
    """Bytes that one entry dead-letters or redrives. A single message may be larger."""
    edit_bytes_max: int = 2 * 1024 * 1024
    """Bytes of record batches that one entry rewrites to edit messages. A single batch may be larger."""
    trim_batches_max: int = 400
    """Record batches in which one command trims.

    Each may be in another partition, whose row is a key.
    """
    trim_seeks_max: int = 100
    """Seeks in the store that one command makes to trim, and half as many to erase.

    Each costs as much as ten keys.
    """
    blocked_max: int = 100
    """Keys that one entry writes for the consumers that block or hold a message (P12)."""
    index_reads_max: int = 5_000
    """Messages whose keys one entry reads to fill key queues, beside those that it appends.

    They take about 4 ms.
    """
    index_rows_max: int = 250
    """Rows that one entry writes to fill key queues.

    They take about 3 ms (P12).
    """
    key_steps_max: int = 600
    """Record batches of delivered messages that the cursors of key queues pass in one entry.

    They take about 3 ms.
    """
    skip_steps_max: int = 1000
    """Steps that one entry spends on undeliverable messages. A record batch costs one, and a retry five."""
    retry_moves_max: int = 200
    """Retries that one entry moves to the store, or sorts into key queues. A pull may move as many as it asks for.

    Each of the two takes about 4 ms (P12).
    """
    consumers_per_topic_max: int = 10_000
    """Deleting a topic visits each."""
    attempts_per_consumer_max: int = 30_000
    """Remembered attempts of a consumer: 100 a second without a worker, or one for each worker."""
    attempts_max: int = 100_000
    """For all consumers: about 50 MB of memory."""
    attempt_ms: int = 300_000
    """How long an attempt is remembered, in elapsed time.

    It is part of the published API.
    """
    pull_count_max: int = 1000
    """Messages of one `consume`.

    It keeps the ranges of one pull small enough for one command (P12).
    """
    lease_count_max: int = 400
    """Messages of one pull, and leases of one ack (400 beyond it).

    Each takes a key (P12).
    """
    held_per_consumer_max: int = 50_000
    """Messages in flight of one consumer: about 25 MB of memory."""
    held_max: int = 300_000
    """Messages in flight of all consumers: about 150 MB of memory."""
    append_parts_max: int = 400
    """Record batches of one atomic publish (413 beyond it).

    Each takes two keys (P12).
    """
    delayed_per_topic_max: int = 10_000_000
    """Delayed messages of a topic. By default, only `delayed_max` limits them."""
    delayed_max: int = 1_000_000
    """Delayed messages of all topics."""
    release_keys_max: int = 500
    """Keys that one command writes for delayed messages that are due.

    That is below P12's 1,000, to stay under 5 ms.
    """
    release_bytes_max: int = 2 * 1024 * 1024
    """Bytes of delayed messages after which one command stops releasing them."""
    dedupe_per_topic_max: int = 8_000_000
    """Keys and producers on disk, for up to two windows: more than 10,000 new keys a second in windows of 5 minutes."""
    dedupe_max: int = 16_000_000
    """For all topics: about 2 GB of disk, and 4 GB with the longest keys."""


def limits_before_v14(limits: MachineLimits) -> MachineLimits:
    """Returns the limits with the defaults of earlier cluster versions, which had a lower one for delayed messages."""
    is_default = limits.delayed_per_topic_max == MachineLimits().delayed_per_topic_max
    return replace(limits, delayed_per_topic_max=100_000) if is_default else limits
