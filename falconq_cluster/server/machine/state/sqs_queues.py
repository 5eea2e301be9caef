"""The names of all SQS queues, and an index from each dead-letter queue to its sources."""

from dataclasses import dataclass, field

from falconq_cluster.server.machine.format.topic_rows import QueueRow
from falconq_cluster.server.machine.state.names import Named

FIFO_SUFFIX = ".fifo"
_BEFORE_HYPHEN = "_."
"""This prefix is added to a queue name that begins with a hyphen, because a topic's name may not.

No queue's name begins with the prefix.
"""


def topic_of(queue: str) -> str:
    """Returns the name of the queue's topic."""
    return _BEFORE_HYPHEN + queue if queue.startswith("-") else queue


def queue_name(topic: str) -> str:
    """Returns the name of the queue that this topic holds."""
    return topic.removeprefix(_BEFORE_HYPHEN) if topic.startswith(_BEFORE_HYPHEN + "-") else topic


def is_fifo(name: str) -> bool:
    return name.endswith(FIFO_SUFFIX)


@dataclass(slots=True)
class SqsQueues:
    """Both tables hold the names of queues, not of their topics, because clients list them in that order."""

    names: Named[None] = field(default_factory=Named)
    sources: dict[str, Named[None]] = field(default_factory=dict)
    """Maps the topic of each dead-letter queue to the queues whose redrive policy names it. The topic may not exist."""

    def replace(self, topic: str, before: QueueRow | None, after: QueueRow | None) -> None:
        """Records that the topic's queue row has changed."""
        name = queue_name(topic)
        if before is not None:
            del self.names[name]
            if target := before.config.dead_letter_topic:
                del self.sources[target][name]
                if not self.sources[target]:
                    del self.sources[target]
        if after is not None:
            self.names[name] = None
            if target := after.config.dead_letter_topic:
                self.sources.setdefault(target, Named())[name] = None
