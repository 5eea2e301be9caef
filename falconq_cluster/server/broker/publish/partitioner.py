"""Chooses a message's level and partition, and chooses again if its topic has gained partitions (P16).

Rules:
- A key's partition depends only on the number of partitions. When a partition is added, keys move only into the new
  one.
- An append records the number of partitions by which it was routed. If the client chose the partition, that number is
  0, and the append is never rerouted.
"""

from collections.abc import Sequence
from hashlib import blake2b

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.machine.commands.append import Append, AppendMany
from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.format.records import iter_records
from falconq_cluster.server.machine.stored_settings import TopicConfig

_DEFAULTS = TopicConfig()
_LCG = 2862933555777941757
_MASK = (1 << 64) - 1
_TURNS_MAX = 10_000
NORMAL = "normal"


def level_of(priority: str | int | None, levels: Sequence[str], default: str) -> int:
    """Returns the position of a level, given by name or position. Raises: unknown_priority.

    None selects `default`, the topic's default priority. So does `normal`, unless a level has that name. A name may
    differ in case, unless that makes it ambiguous.
    """
    if priority is None:
        return levels.index(default) if default else 0
    if isinstance(priority, int):
        if 0 <= priority < len(levels):
            return priority
    elif priority in levels:
        return levels.index(priority)
    elif len(alike := [number for number, name in enumerate(levels) if name.lower() == priority.lower()]) == 1:
        return alike[0]
    elif not alike and priority.lower() == NORMAL:
        return level_of(None, levels, default)
    known = ", ".join(repr(level) for level in levels)
    message = f"priority {priority!r} is not a level of the topic: use {known}, or 0 to {len(levels) - 1}"
    raise FalconQError("unknown_priority", message)


def partition_of_key(key: str, partitions: int) -> int:
    """The key's partition, 0 .. partitions - 1: jump consistent hashing (Lamping and Veach, 2014, figure 1).

    Integers replace the paper's floating-point division; the quotient is the same.
    """
    if partitions == 1:
        return 0
    state = int.from_bytes(blake2b(key.encode(), digest_size=8).digest(), "big")
    bucket, jump = 0, 0
    while jump < partitions:
        bucket = jump
        state = (state * _LCG + 1) & _MASK
        jump = ((bucket + 1) << 31) // ((state >> 33) + 1)
    return bucket


class RoundRobin:
    """Picks each topic's partitions in turn."""

    def __init__(self) -> None:
        self._next: dict[str, int] = {}

    def take(self, topic: str, partitions: int) -> int:
        """The next partition of the topic."""
        if partitions == 1:
            return 0
        turn = self._next.get(topic, 0)
        if len(self._next) >= _TURNS_MAX and topic not in self._next:
            # Forget all positions, to bound the memory. That only makes the spread over partitions less even.
            self._next.clear()
        self._next[topic] = turn + 1
        return turn % partitions


def partitions_in(config: TopicConfig | None) -> int:
    """The number of partitions by which to route; None stands for a topic that is still to be created."""
    return (config or _DEFAULTS).partitions


def is_stale(operation: ClientOperation, partitions: int) -> bool:
    """Whether the append's partition was chosen when the topic had a different number of partitions."""
    return isinstance(operation, Append | AppendMany) and operation.routed_by not in (0, partitions)


def rerouted(operation: ClientOperation, partitions: int) -> ClientOperation | None:
    """Returns a single message's append with its partition chosen anew, or None for any other operation."""
    if isinstance(operation, Append) and operation.count == 1:
        partition = _routed(operation.records, operation.partition, partitions)
        return replace(operation, partition=partition, routed_by=partitions)
    if isinstance(operation, AppendMany) and len(operation.parts) == 1 and operation.parts[0].count == 1:
        part = operation.parts[0]
        part = replace(part, partition=_routed(part.records, part.partition, partitions))
        return replace(operation, parts=[part], routed_by=partitions)
    return None


def _routed(record: bytes, partition: int, partitions: int) -> int:
    key = next(iter_records(record)).key
    # Without a key, any existing partition will do. A recreated topic may have fewer.
    return partition % partitions if key is None else partition_of_key(key, partitions)
