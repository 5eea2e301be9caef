"""What a supervisor has learnt from its earlier children. The cluster keeps the evidence of crashes."""

from __future__ import annotations

import math
from collections import deque

from falconq_cluster.supervisor.shared import Suspect

REMEMBERED_MAX = 2_000
START_FACTOR, START_S_MIN = 5, 10.0
"""A child counts as hung if its start takes so many times as long as the slowest one before, and at least this long."""


class History:
    """Only the supervisor's event loop changes it."""

    def __init__(self) -> None:
        self.suspects: deque[Suspect] = deque(maxlen=REMEMBERED_MAX)
        """The messages that must run alone. Workers need this only for a cluster before 0.6.0."""
        self._start_s: float | None = None

    @property
    def start_s_max(self) -> float:
        """How long a child may take to start. Nothing is known about the first one."""
        return math.inf if self._start_s is None else max(START_FACTOR * self._start_s, START_S_MIN)

    def add_start(self, seconds: float) -> None:
        self._start_s = max(self._start_s or 0.0, seconds)
