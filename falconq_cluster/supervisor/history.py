"""What a supervisor remembers of its earlier children: how long they took to start, and which jobs crashed them.

This is only in memory. The lasting record of a job's crashes is in the cluster.
"""

from __future__ import annotations

import math
from collections import deque

from falconq_cluster.supervisor.shared import Suspect

REMEMBERED_MAX = 2_000
START_FACTOR, START_S_MIN = 5, 10.0
"""A child's start counts as hung after `START_FACTOR` times the slowest earlier start, but at least `START_S_MIN`."""


class History:
    """What the supervisor remembers of its earlier children. Only the supervisor's event loop changes it."""

    def __init__(self) -> None:
        self.suspects: deque[Suspect] = deque(maxlen=REMEMBERED_MAX)
        """The jobs that may have crashed a child, and so must run alone next time.

        Workers need this list only with a cluster before 0.6.0, which can't remember such jobs.
        """
        self._start_s: float | None = None

    @property
    def start_s_max(self) -> float:
        """How long a child may take to start. There is no limit until one child has started."""
        return math.inf if self._start_s is None else max(START_FACTOR * self._start_s, START_S_MIN)

    def add_start(self, seconds: float) -> None:
        self._start_s = max(self._start_s or 0.0, seconds)
