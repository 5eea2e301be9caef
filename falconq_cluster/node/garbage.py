"""Keeps each run of Python's garbage collector short, however large the state is.

A collection stops the loop for about 0.4 ms for each thousand objects that it scans, and ten thousand topics are more
than a million objects. So the collector goes through its generations quickly, and whenever many objects have survived
all of them, they are frozen: later collections skip them. Reference counting still frees a frozen object, unless it is
part of a cycle. A node makes few such cycles, and thaws everything for one long collection only after many freezes,
preferably while no follower waits for its heartbeats.
"""

from __future__ import annotations

import gc
from collections.abc import Callable

THRESHOLDS = (20_000, 0, 0)
"""The first is high, because requests in progress are many objects that need no collector."""
OLDEST = 2
SURVIVORS_MAX = 20_000
FREEZES_MAX, FREEZES_OF_LEADER_MAX = 200, 2000


class GarbageCollection:
    """Steers the collector of this process from `start` on."""

    def __init__(self, has_followers: Callable[[], bool]) -> None:
        self._has_followers = has_followers
        self._freeze_count = 0

    def start(self) -> None:
        gc.freeze()
        gc.set_threshold(*THRESHOLDS)
        gc.callbacks.append(self._collected)

    def _collected(self, phase: str, info: dict[str, int]) -> None:
        """Runs on any thread, but never on two at once."""
        if phase != "stop" or info["generation"] != OLDEST or len(gc.get_objects(OLDEST)) <= SURVIVORS_MAX:
            return
        self._freeze_count += 1
        if self._freeze_count <= (FREEZES_OF_LEADER_MAX if self._has_followers() else FREEZES_MAX):
            gc.freeze()
        else:
            self._freeze_count = 0
            gc.unfreeze()
