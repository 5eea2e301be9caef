"""The nodes' settings, and the limits on their memory and disk use that follow from them.

Each limit is derived from a setting, from a constant of LevelDB, or from the size of the messages that the topics
retain. That size depends on how far the consumers are behind, so it is measured during the run.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from chaos.cluster.resources import MIB, Sample, highest
from tests.soak.world import World

JOURNAL_BYTES_MAX = 4 * MIB
SEGMENT_BYTES = MIB
CACHE_BYTES = 8 * MIB
SETTINGS: dict[str, Any] = {
    "request_timeout_ms": 5000,
    "journal_bytes_max": JOURNAL_BYTES_MAX,
    "journal_segment_bytes": SEGMENT_BYTES,
    "journal_cache_bytes": CACHE_BYTES,
    "full_gc_interval_ms": 30 * 86_400_000,
}
"""The journal is small, so that it is compacted many times in a run. No full collection hides a leak."""
DEDUPE_WINDOW_MS = 120_000
"""This is short enough that idempotency keys expire during a run, and longer than any retry."""
PERIOD_SECONDS = 2.0
JOURNAL_TIMES = 4
"""A journal may grow to this multiple of its limit while a snapshot or a slow follower needs it."""
STORE_TIMES = 2
"""LevelDB stores a message twice while it compacts."""
STORE_BESIDE_BYTES = 32 * MIB
"""Room for two of LevelDB's write buffers of 16 MiB: one in its log, and one that is not compacted yet."""
PROCESS_BYTES = 256 * MIB
"""In MiB: 80 for Python and its modules, 64 for LevelDB's cache, 32 for its write buffers, and 80 for requests."""
GROWTH_BYTES = 12 * MIB
"""The allocator's gaps take this much. A leak of 2 KiB for each abandoned long poll takes more."""


class Kept(NamedTuple):
    """The size of the messages that one shard retains at one moment."""

    seconds: float
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Bound:
    """A limit, and the usage that was measured against it."""

    what: str
    why: str
    first_bytes: int
    """The highest usage of any node in the first third of the run."""
    last_bytes: int
    most_bytes: int
    bound_bytes: int

    @property
    def is_kept(self) -> bool:
        return self.most_bytes <= self.bound_bytes


async def watch_kept(world: World, into: list[Kept]) -> None:
    """Samples the retained bytes of every shard until it is cancelled. A shard that is down has no sample."""
    begin = time.monotonic()
    while True:
        for shard in sorted({node.settings["shard"] for node in world.nodes}):
            path = f"/v1/shards/{shard}/families?max=1000"
            outcome = await world.request("GET", path, "monitoring request", headers=world.admin)
            if outcome.is_ok:
                into.append(Kept(time.monotonic() - begin, sum(each["bytes"] for each in outcome.body["families"])))
        await asyncio.sleep(PERIOD_SECONDS)


def written_bytes(samples: Sequence[Sample]) -> int:
    """Returns a lower bound on the bytes written to the busiest journal, from its growth between samples."""
    grown: Counter[str] = Counter()
    last: dict[str, int] = {}
    for sample in samples:
        grown[sample.node] += max(0, sample.journal_bytes - last.get(sample.node, sample.journal_bytes))
        last[sample.node] = sample.journal_bytes
    return max(grown.values(), default=0)


def growth_bound(sizes: Sequence[Sequence[int]]) -> Bound:
    """Judges the node that grew most under a constant load, from each node's memory at regular times.

    The first third is the warm-up. A leak never shrinks, so the lowest size of the last third counts.
    """
    third = len(sizes[0]) // 3
    first, last = max(((max(own[:third]), min(own[-third:])) for own in sizes), key=lambda ends: ends[1] - ends[0])
    why = f"the peak of the first waves, and {GROWTH_BYTES // MIB} MiB for the allocator's gaps"
    return Bound("memory under abandoned requests", why, first, last, last, first + GROWTH_BYTES)


def bounds_of(samples: Sequence[Sample], kept: Sequence[Kept]) -> list[Bound]:
    """Compares each kind of file, and memory, with its limit."""
    kept_most = max((each.size_bytes for each in kept), default=0)
    journal = JOURNAL_TIMES * JOURNAL_BYTES_MAX + 2 * SEGMENT_BYTES
    store = STORE_TIMES * kept_most + STORE_BESIDE_BYTES
    files = journal + 2 * store
    memory = PROCESS_BYTES + CACHE_BYTES + kept_most
    rows = (
        ("journal", "journal_bytes", journal, "4 times `journal_bytes_max` (4 MiB), and two segments of 1 MiB"),
        (
            "store",
            "store_bytes",
            store,
            "twice the peak of retained messages, and 32 MiB for LevelDB's write buffers",
        ),
        ("snapshots", "snapshot_bytes", store, "one store that is being installed or replaced"),
        ("all files", "file_bytes", files, "the three above"),
        ("memory", "resident_bytes", memory, "256 MiB, the journal's cache, and the retained messages"),
    )
    found = []
    for what, name, bound, why in rows:

        def value(sample: Sample, name: str = name) -> int:
            return int(getattr(sample, name))

        thirds = [highest(samples, value, after=part / 3, until=(part + 1) / 3) for part in range(3)]
        found.append(Bound(what, why, thirds[0], thirds[2], max(thirds), bound))
    return found
