"""What a supervisor has learnt from its earlier children."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

Suspect = tuple[str, str, str]
"""The topic, consumer and id of a message."""
Hung = tuple[float, Suspect, str]
"""When a job that has outlasted its time limit began, its message, and its lease."""

REMEMBERED_MAX = 2_000
"""The oldest messages are forgotten. One that is still a danger becomes a suspect again."""
START_FACTOR, START_S_MIN = 5, 10.0
"""A child counts as hung if its start takes so many times as long as the slowest one before, and at least this long."""


class History:
    """Only the supervisor's event loop changes it."""

    def __init__(self) -> None:
        self._suspects: dict[Suspect, object] = {}
        """Those of one crash have the same value."""
        self._excused: dict[Suspect, None] = {}
        self._start_s: float | None = None

    @property
    def suspects(self) -> list[Suspect]:
        """The messages that must run alone."""
        return list(self._suspects)

    @property
    def start_s_max(self) -> float:
        """How long a child may take to start. Nothing is known about the first one."""
        return math.inf if self._start_s is None else max(START_FACTOR * self._start_s, START_S_MIN)

    def add_start(self, seconds: float) -> None:
        self._start_s = max(self._start_s or 0.0, seconds)

    def add_suspects(self, suspects: Sequence[Suspect]) -> None:
        """Takes the jobs that ran when a child crashed or froze. A single one clears those suspected along with it."""
        if len(suspects) == 1 and (crash := self._suspects.get(suspects[0])) is not None:
            self._suspects = {each: other for each, other in self._suspects.items() if other is not crash}
        self._suspects |= dict.fromkeys(suspects, object())
        _trim(self._suspects)

    def excuse(self, hung: Sequence[Hung]) -> list[Hung]:
        """Returns those of a child's hung jobs that may only have waited for an older one, as for its lock or pool.

        A job that was excused before does not excuse another such job, so many hung jobs run at most about twice as
        often, and not once for each of the others.
        """
        oldest_at = min((at for at, _, _ in hung), default=math.inf)
        oldest_new_at = min((at for at, each, _ in hung if each not in self._excused), default=math.inf)
        excused = [each for each in hung if each[0] > (oldest_new_at if each[1] in self._excused else oldest_at)]
        self._excused |= {each: None for _, each, _ in excused}
        _trim(self._excused)
        return excused


def _trim(remembered: dict[Suspect, Any]) -> None:
    for oldest in list(remembered)[:-REMEMBERED_MAX]:
        del remembered[oldest]
