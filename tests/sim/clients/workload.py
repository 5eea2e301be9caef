"""The base of all workloads. A workload is a group of simulated clients that use one feature.

Each workload draws from its own random generator, and sends nothing after `stop`.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from random import Random
from typing import ClassVar

from falconq_cluster.server.machine.commands.codec import AnyOperation, ClientOperation
from falconq_cluster.server.machine.machine import Applied, Machine
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.storage.store import Reader
from tests.sim.clients.publishers import DONE, Clients, Request
from tests.sim.world.cluster import Host, SimCluster
from tests.sim.world.time import US_PER_MS

DEADLINES_MS = (300, 1000, 3000)


class Workload:
    """The clients of one kind in one run."""

    pace_factor: ClassVar[int] = 1
    """Their mean pause, as a multiple of that of the basic publishers."""
    pace_ms_min: ClassVar[int] = 0
    families: ClassVar[Sequence[str]] = ()
    """The families of their topics. They talk only to shard 0, so a run with shards pins these there."""

    def __init__(self, cluster: SimCluster, clients: Clients, random: Random) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._clients = clients
        self._random = random
        self._is_over = False
        self.done_count = 0
        """How much work has succeeded. Clients that are always refused would check nothing."""
        self.feature_counts = Counter[str]()
        """How often it has successfully used kinds other than its own."""
        self.totals = Counter[str]()
        """What it adds to the totals of the run's report."""

    def start(self) -> None:
        raise NotImplementedError

    def stop(self) -> None:
        self._is_over = True

    def heal(self) -> None:
        """Ends the faults that the workload itself injects."""

    def backlog_count(self) -> int:
        """Returns how many messages the clients must still take, if they can tell."""
        return 0

    def is_finished(self) -> bool:
        """Whether the work that must follow `stop` is done."""
        return True

    def run_last_phase(self) -> None:
        """Runs what needs the healed cluster for itself, after all workloads have finished. Raises: Violation."""

    def watching_replay(self) -> AbstractContextManager[object]:
        """Returns a context that surrounds the replay of the committed log."""
        return nullcontext()

    def replayed(self, applied: Applied, operations: Sequence[AnyOperation], views: Views) -> None:
        """Sees one entry of the replay. The views show the state after it. Raises: Violation."""

    def check(self, machine: Machine, reader: Reader) -> None:
        """Compares what the clients were told with the final state. Raises: Violation."""

    def _submit(self, operation: ClientOperation, then: Callable[[Request], None], marker: bytes = b"") -> None:
        if not self._is_over:
            self._submit_to(self._any_host(), operation, then, marker)

    def _submit_to(
        self, host: Host, operation: ClientOperation, then: Callable[[Request], None], marker: bytes = b""
    ) -> None:
        def counted(request: Request) -> None:
            self.done_count += request.state == DONE
            then(request)

        if not self._is_over:
            self._clients.submit(host, operation, marker, self._random.choice(DEADLINES_MS), counted)

    def _any_host(self) -> Host:
        return self._random.choice(list(self._cluster.hosts.values()))

    @property
    def _pace_ms(self) -> int:
        return max(self.pace_factor * self._cluster.profile.publish_interval_ms, self.pace_ms_min)

    def _soon(self, call: Callable[[], None], mean_ms: int) -> None:
        self._world.at(int(self._random.expovariate(1 / mean_ms) * US_PER_MS), call)


def ignore(_response: object) -> None:
    """Discards a response. The model checks the outcome in the log."""
