"""The leader that a bench's node pulls a snapshot from.

The leader is n2 in term 3, and its store is far ahead.
Rules: everything it knows comes from the frames that the node sent.
"""

from falconq_cluster.server.raft import frames as f
from falconq_cluster.server.raft.frames import SnapshotOffer
from falconq_cluster.server.raft.snapshots.transfer import Frozen, SnapshotServer
from tests.memory_store import MemoryStore
from tests.unit.server.raft.cluster_helpers import Bench, entries

SNAPSHOT = (20, 3)
"""(index, term) that the leader's snapshot has applied."""


class Source:
    """The leader n2 of term 3, with a store that is far ahead."""

    def __init__(self, bench: Bench, *, last: int = SNAPSHOT[0]) -> None:
        self.bench = bench
        store = MemoryStore()
        machine = bench.form_store(store)
        for text, index, _ in entries(3, last, 3):
            store.write(machine.apply(index, SNAPSHOT[1], text).changes)
        self.machine = machine
        self.store = store
        self.server = SnapshotServer(
            freeze=lambda: Frozen(store.snapshot(), machine.applied_index, machine.applied_term, size_bytes=0),
            send_bulk=lambda peer, frame: bench.receive("n2", frame),
            now_ms=bench.clock.monotonic_ms,
            soon=lambda call: call(),
            chunk_bytes=200,
        )

    def offer(self, *, term: int = 3) -> None:
        self.bench.receive("n2", SnapshotOffer(term, self.machine.applied_index))

    def serve(self) -> None:
        """Serve until the whole is there."""
        while asked := self.bench.take(f.SnapshotFetch, "n2"):
            for frame in asked:
                self.server.fetch_received("n1", frame)

    def confirm(self) -> None:
        """The second node knows the same hash."""
        for query in self.bench.take(f.HashQuery, "n3"):
            self.bench.receive("n3", f.HashReply(query.index, self.machine.digest))
