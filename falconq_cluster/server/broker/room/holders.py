"""Names the topics and consumers that hold most of a shard's disks, so that the reader of `disk_low` can free room.

The node's sample of all topics finds them (node/monitoring/activity.py). A refusal only reads that short list, because
refusals come in floods. The names are added where the caller is known: other readers see a refusal too, as in a wait
for room.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from falconq_cluster.common.errors import FalconQError

HOLDERS_MAX = 10
"""This many of the largest topics are known, so that a token which sees only some of them finds its own."""
SHOWN_MAX = 3
ADVICE = "enlarge them, or remove messages or outcomes"
"""The end of a refusal that names no holders yet."""
_MIB = 1 << 20


class Holder(NamedTuple):
    """One of the largest topics."""

    size_bytes: int
    topic: str
    consumer: str
    """The consumer with most unfinished messages. It is empty if no consumer has any."""
    unfinished_count: int
    """The unfinished messages of that consumer, or all stored messages if the topic has no consumer."""

    def __str__(self) -> str:
        size = f"topic {self.topic!r} holds {self.size_bytes / _MIB:.1f} MiB"
        if self.consumer:
            return f"{size}, and its consumer {self.consumer!r} has not finished {self.unfinished_count} messages"
        return f"{size}, and has no consumer" if self.unfinished_count else size


def with_holders(error: FalconQError, holders: Sequence[Holder], sees: Callable[[str], bool]) -> FalconQError:
    """Adds to a `disk_low` the largest topics that its reader `sees`. `holders` has the largest first.

    Any other error is returned as it is, and so is one to which another shard has added its own topics.
    """
    if error.code.code != "disk_low" or not holders or not error.message.endswith(ADVICE):
        return error
    parts = [str(each) for each in holders if sees(each.topic)][:SHOWN_MAX]
    if not sees(holders[0].topic):
        parts.insert(0, "the largest topic is one that this token may not see")
    return FalconQError(error.code.code, "; ".join([error.message, *parts]), details=error.details)
