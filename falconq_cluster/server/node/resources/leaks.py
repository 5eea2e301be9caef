"""Frees cycles among frozen objects, which the short collections of node/resources/garbage.py never see.

Only a full collection finds them, and it stops the loop for longer than an election timeout if the state is large.

Rules:
- A node collects only if its memory has stayed well above what the last full collection left. Memory that is really in
  use raises that baseline, so a node without a leak collects a few times in its life, or never.
- It collects at most once in `full_gc_interval_ms`.
- A leader with followers hands over its leadership before it collects. It waits until they have had their turn to
  collect, so that its successor need not hand over too.
- A member collects only while the others can commit without it, and only in its own slot of log time. The memory of all
  members grows alike, so without slots a majority would pause at once.
"""

import gc
import mmap
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, Protocol

from falconq_cluster.server.clock import Clock, Periodic
from falconq_cluster.server.raft.ports import EventLog

PERIOD_MS = 1000
SLOT_MS = 6000
"""Members take turns to run a full collection, in time slots of this length.

A collection starts only in the first half of the member's slot, so that it can end within the second half.
"""
LASTING_SHARE = 15
"""Memory must stay high for `full_gc_interval_ms` divided by this before a collection, so bursts cause none."""
BLOCKS_GROWTH_MIN = 400_000
"""A full collection needs a growth of more than this many allocated blocks, about 40 MiB of small objects.

Alternatively, the memory must have grown by `BYTES_GROWTH_MIN`.
"""
BYTES_GROWTH_MIN = 256 * 1024 * 1024
"""Memory growth up to this size is ignored, so that the buffers and caches of a busy node cause no collection."""


class Usage(NamedTuple):
    """The memory of the process."""

    block_count: int
    """The number of blocks that Python has allocated. It is exact, but does not show how large leaked messages are."""
    private_bytes: int
    """Resident memory without mapped files. It is 0 where the system does not tell."""

    def has_outgrown(self, mark: Usage) -> bool:
        """Whether either measure has grown by half, and by enough to matter."""
        has_more_blocks = self.block_count - mark.block_count > max(mark.block_count // 2, BLOCKS_GROWTH_MIN)
        has_more_bytes = self.private_bytes - mark.private_bytes > max(mark.private_bytes // 2, BYTES_GROWTH_MIN)
        return has_more_blocks or has_more_bytes


class Process(Protocol):
    """The memory that is watched."""

    def usage(self) -> Usage: ...

    def collect(self) -> int:
        """Runs a full collection, and returns the number of unreachable objects."""


class ThisProcess:
    """The memory of the running interpreter."""

    def usage(self) -> Usage:
        try:
            resident, shared = map(int, Path("/proc/self/statm").read_bytes().split()[1:3])
        except OSError:
            resident = shared = 0
        return Usage(sys.getallocatedblocks(), (resident - shared) * mmap.PAGESIZE)

    def collect(self) -> int:
        gc.unfreeze()
        count = gc.collect()
        gc.freeze()
        return count


class Member(Protocol):
    """The part of a node's Raft state that decides when it may pause."""

    @property
    def node_id(self) -> str: ...

    @property
    def members(self) -> tuple[str, ...]: ...

    @property
    def leader(self) -> str | None: ...

    @property
    def leads(self) -> bool: ...

    def log_time_ms(self) -> int: ...

    def transfer_leadership(self, done: Callable[[bool], None]) -> None: ...


class LeakCollector(Periodic):
    """Watches the memory from `start` to `stop`."""

    def __init__(
        self,
        process: Process,
        member: Member,
        *,
        is_needed: Callable[[], bool],
        clock: Clock,
        log: EventLog,
        interval_ms: int,
    ) -> None:
        """`is_needed` says whether the other members could not commit without this one."""
        super().__init__(clock, PERIOD_MS)
        self._process, self._member, self._is_needed = process, member, is_needed
        self._log, self._interval_ms = log, interval_ms
        self._mark = process.usage()
        """The memory in use after the last full collection, or at the start if there was none."""
        self._due_ms = clock.monotonic_ms() + interval_ms
        """The earliest time of the next collection.

        It is postponed for as long as the memory has not outgrown `_mark`.
        """
        self._handover_due_ms = 0
        """A handover that fails has stopped the writes for a while, so it is not tried again before this time."""

    def _run_once(self) -> None:
        member, now_ms = self._member, self._clock.monotonic_ms()
        if not self._process.usage().has_outgrown(self._mark):
            self._due_ms = max(self._due_ms, now_ms + PERIOD_MS + self._interval_ms // LASTING_SHARE)
        elif now_ms >= self._due_ms:
            if member.members == (member.node_id,):
                self._collect()
            elif member.leader is None or self._is_needed():
                self._due_ms = now_ms  # This restarts the leader's wait, so that the followers still collect first.
            elif self._is_own_slot():
                self._use_slot(now_ms)

    def _is_own_slot(self) -> bool:
        members = self._member.members
        slot, within_ms = divmod(self._member.log_time_ms(), SLOT_MS)
        return members[slot % len(members)] == self._member.node_id and within_ms < SLOT_MS // 2

    def _use_slot(self, now_ms: int) -> None:
        member = self._member
        if not member.leads:
            self._collect()
        elif now_ms >= max(self._due_ms + SLOT_MS * len(member.members), self._handover_due_ms):
            self._handover_due_ms = now_ms + self._interval_ms
            self._log("full_gc_awaits_handover")
            member.transfer_leadership(lambda _is_moved: None)

    def _collect(self) -> None:
        began_ms = self._clock.monotonic_ms()
        count = self._process.collect()
        ended_ms = self._clock.monotonic_ms()
        self._mark, self._due_ms = self._process.usage(), ended_ms + self._interval_ms
        self._log("full_gc_finished", count=count, took_ms=ended_ms - began_ms)
