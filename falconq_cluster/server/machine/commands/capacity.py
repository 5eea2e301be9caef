"""Limits that depend on a node's capacity, and the operation that carries them into the log.

Rules:
- Nodes decide by the log alone, so a node's setting has an effect only once it is in the log.
- A node whose limits are the defaults adds nothing.
- Fields are never reordered or removed; a new one goes to the end and has a default.
"""

from dataclasses import replace
from typing import ClassVar

import msgspec

from falconq_cluster.server.machine.commands.base import Operation
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.stored_settings import RETENTION_DEFAULT_MS
from falconq_cluster.server.machine.versions import RESERVE_VERSION


class Capacity(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Overrides for the fields of `MachineLimits` with the same names. 0 keeps the machine's default."""

    topics_max: int = 0
    partitions_per_topic_max: int = 0
    consumers_per_topic_max: int = 0
    delayed_per_topic_max: int = 0
    delayed_max: int = 0
    dedupe_per_topic_max: int = 0
    dedupe_max: int = 0
    held_per_consumer_max: int = 0
    held_max: int = 0
    attempts_per_consumer_max: int = 0
    attempts_max: int = 0


CEILINGS = Capacity(
    topics_max=100_000,
    partitions_per_topic_max=256,
    consumers_per_topic_max=10_000,
    delayed_per_topic_max=10_000_000,
    delayed_max=10_000_000,
    dedupe_per_topic_max=1_000_000_000,
    dedupe_max=1_000_000_000,
    held_per_consumer_max=50_000,
    held_max=3_000_000,
    attempts_per_consumer_max=300_000,
    attempts_max=1_000_000,
)
"""The highest values that a node may set.

One command may visit every topic, partition or consumer, or all in-flight messages of a consumer, and must stay under 5
ms (P12). The other ceilings bound memory and start-up time.
"""


class WithinCapacity(Operation, frozen=True, tag=50):
    """Apply these limits to the operations after this one in its command."""

    capacity: Capacity
    retention_default_ms: int = RETENTION_DEFAULT_MS
    """Before cluster version 14, the retention of the topics that those operations create; 0 keeps everything."""


class UseReserve(Operation, frozen=True, tag=191):
    """Say whether the following operations of this command may exceed limits by using the reserve (machine/room/).

    They may if accepted jobs need them in order to end, and not if they bring new work.
    """

    since: ClassVar[int] = RESERVE_VERSION
    percent: int
    """The size of the reserve as a percentage of each limit, or 0 if the operations may not use it."""
    source: str = ""
    is_circular: bool = False
    """`source` is the topic whose jobs need these writes.

    `is_circular` says whether the written topic is `source` itself, or waits for room in it (see `room.Claim`).
    """
    is_awaited: bool = False
    """Whether an open flow may have to wait until the jobs of `source` have made these writes."""
    consumer: str = ""
    """The consumer of `source` that runs those jobs."""


def capacity_of(limits: dict[str, int], own: MachineLimits) -> Capacity:
    """Those of a node's limits that differ from the machine's own."""
    return Capacity(**{name: value for name, value in limits.items() if value != getattr(own, name)})


def limits_within(own: MachineLimits, capacity: Capacity) -> MachineLimits:
    """The machine's limits with those of the capacity in their place, up to the ceilings."""
    wanted = msgspec.structs.asdict(capacity)
    return replace(own, **{name: min(most, getattr(CEILINGS, name)) for name, most in wanted.items() if most > 0})
