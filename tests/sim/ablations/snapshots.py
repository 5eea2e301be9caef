"""Replacements that disable the guards of the transfer of a snapshot."""

from collections.abc import Callable

from falconq_cluster.server.raft.snapshots.incoming import IncomingStore
from falconq_cluster.server.raft.snapshots.transfer import IDLE_MS, SnapshotPuller
from tests.sim.ablations.patches import Patches


def closes_a_store_with_queued_writes() -> Patches:
    def unguarded(self: IncomingStore, work: Callable[[], None]) -> None:
        if self._store is not None:
            work()

    return [(IncomingStore, "_end", unguarded)]


def waits_for_a_lost_source() -> Patches:
    def idle(self: SnapshotPuller) -> None:
        if self.pull is not None and self._now_ms() - self.pull.last_chunk_ms > IDLE_MS:
            self.give_up()

    return [(SnapshotPuller, "source_lost", lambda self, peer: None), (SnapshotPuller, "check_idle", idle)]
