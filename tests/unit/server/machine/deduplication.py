"""Builds appends with idempotency keys and producer numbers for the tests of the machine."""

from falconq_cluster.server.machine.commands.append import Append, DedupeId
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.codec import Result
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, SetTopic
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.stored_settings import DEDUPE_WINDOW_MS, TopicSettings
from tests.unit.server.machine.helpers import Node, append

WINDOW_MS = DEDUPE_WINDOW_MS
LIMITS = MachineLimits(dedupe_per_topic_max=3, dedupe_max=5)


def keyed(
    message: str, key: str = "k", *, topic: str = "t", level: int = 0, partition: int = 0, not_after_ms: int = 0
) -> Append:
    return append(
        message, topic=topic, level=level, partition=partition, not_after_ms=not_after_ms, dedupe_id=DedupeId(key)
    )


def numbered(message: str, sequence: int, producer: str = "p") -> Append:
    return append(message, dedupe_id=DedupeId(producer, sequence))


def code_of(result: Result) -> str:
    assert isinstance(result, Refused), result
    assert result.detail
    return result.code


def rows_of(node: Node) -> list[bytes]:
    """The keys of the remembered appends, with those that are to be erased."""
    return [key for key, _ in node.everything() if key[:1] == keys.DEDUPE]


def set_window(node: Node, window_ms: int, topic: str = "t") -> None:
    given = TopicSettings(dedupe_window_ms=window_ms)
    result = node.result(SetTopic(0, topic, ANY_VERSION, is_change=False, given=given))
    assert not isinstance(result, Refused), result
