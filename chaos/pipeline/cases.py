"""The limits up to which a pipeline can be filled. A size is for the scale 1, and is multiplied by the run's scale."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

KIB, MIB = 1 << 10, 1 << 20
TOPIC_FULL, STORED_BYTES, IN_FLIGHT = "topic_full", "storedBytes", "inFlight"
CONCURRENCY = 4
"""The number of jobs that a worker runs at a time."""
DEFAULT_LEASE_MS = 30_000
"""Leases run out during an outage that one node survives. This one outlasts a restart of the others."""
SMALL_JOURNAL = {"journal_segment_bytes": MIB, "journal_bytes_max": 4 * MIB}


@dataclass(frozen=True, slots=True)
class Case:
    """One limit, and how the pipeline is driven against it."""

    refusal: str
    """The error code, or the name of the quota, with which a publish must be refused."""
    topic: Mapping[str, Any] = field(default_factory=dict)
    """The settings of each of the pipeline's queues."""
    token: Mapping[str, int] = field(default_factory=dict)
    """The quotas of the token that the publishers and the workers share."""
    nodes: Mapping[str, int] = field(default_factory=dict)
    """The nodes' settings."""
    disk_room_bytes: int = 0
    """If this is set, each node has a small file system, on which the jobs may take this much before it is low."""
    job_bytes: int = 0
    """The padding of each job, which its steps inherit."""
    in_flight_max: int = 0
    """The limit on leases that the workers must reach too, or 0 for none."""
    lease_ms: int = 5000
    """This is short, so that a job which waits for room must have its lease extended."""
    is_staged: bool = False
    """Whether the stages start one after the other, so that each has to wait for room in the next."""
    has_delays: bool = False
    has_short_window: bool = False
    """Whether idempotency keys are forgotten within seconds, which alone makes room for new ones."""
    has_kills: bool = False
    """Whether the leader and a worker of each kind are killed."""
    has_poison: bool = False
    """Whether a job of Python and one of TypeScript end their worker whenever they run."""
    has_ballast: bool = False
    """Whether another file takes the rest of each disk for a while."""

    @property
    def may_omit_results(self) -> bool:
        """At a topic's or a token's limit in bytes, or beyond the disks' reserve, a job succeeds without its result."""
        return self.has_ballast or self.refusal == STORED_BYTES or "bytes" in self.topic.get("retention", {})


def _full_queues(count: int, **others: Any) -> Case:
    return Case(TOPIC_FULL, topic={"retention": {"messages": count}}, **others)


def _few_leases(scale: int, **limit: Any) -> Case:
    """One worker can hold all leases. The others then run one job at a time, so the queues are shorter."""
    return _full_queues(20 * scale, in_flight_max=CONCURRENCY, is_staged=True, **limit)


def _low_disks(scale: int, **others: Any) -> Case:
    return Case("disk_low", nodes=SMALL_JOURNAL, disk_room_bytes=45 * MIB * scale, job_bytes=320 * KIB, **others)


CASES: dict[str, Callable[[int], Case]] = {
    "messages": lambda scale: _full_queues(40 * scale, is_staged=True),
    "bytes": lambda scale: Case(
        TOPIC_FULL, topic={"retention": {"bytes": MIB * scale}}, job_bytes=32 * KIB, is_staged=True
    ),
    "topic-bytes": lambda scale: Case(
        STORED_BYTES, topic={"quotas": {STORED_BYTES: MIB * scale}}, job_bytes=32 * KIB, is_staged=True
    ),
    "token-bytes": lambda scale: Case(STORED_BYTES, token={STORED_BYTES: 3 * MIB * scale}, job_bytes=32 * KIB),
    "token-keys": lambda scale: Case("rememberedKeys", token={"rememberedKeys": 60 * scale}, has_short_window=True),
    "token-in-flight": lambda scale: _few_leases(scale, token={IN_FLIGHT: CONCURRENCY}),
    "kills": lambda scale: _full_queues(40 * scale, has_kills=True),
    "poison": lambda scale: _full_queues(40 * scale, has_poison=True),
    "delayed-max": lambda scale: Case("delayed_full", nodes={"delayed_per_topic_max": 15 * scale}, has_delays=True),
    "dedupe-max": lambda scale: Case("dedupe_full", nodes={"dedupe_max": 60 * scale}, has_short_window=True),
    "held-max": lambda scale: _few_leases(scale, nodes={"held_max": CONCURRENCY}),
    "disk-low": _low_disks,
    "disk-full": lambda scale: _low_disks(scale, has_ballast=True, lease_ms=DEFAULT_LEASE_MS),
}
"""Maps each case's name to a function of the scale. Successive cases with the same nodes and disks share a cluster."""
