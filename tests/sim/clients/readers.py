"""Clients that make linearizable reads, which `reads.py` checks."""

from tests.sim.clients.reads import SHOWN, Read
from tests.sim.clients.workload import DEADLINES_MS, Workload

INTERVAL_MS = 60
"""The mean pause of a reader. It is short, because a deposed leader notices its state within a second."""


class Readers(Workload):
    """Clients that keep making linearizable reads."""

    def start(self) -> None:
        for _ in range(self._random.randint(2, 4)):
            self._soon(self._read, INTERVAL_MS)

    def _read(self) -> None:
        def then(read: Read) -> None:
            self.done_count += read.state == SHOWN
            self._soon(self._read, INTERVAL_MS)

        if not self._is_over:
            self._clients.reads.read(self._any_host(), self._random.choice(DEADLINES_MS), then)
