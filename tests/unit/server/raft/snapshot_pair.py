"""A server of snapshots and a puller, with the frames between them in the test's hands.

Rules: nothing is served, taken or written before the test says so.
"""

from collections.abc import Callable

from falconq_cluster.common.errors import StopProcess
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.raft.frames import Frame, SnapshotChunk, SnapshotFailed, SnapshotFetch
from falconq_cluster.server.raft.replica import Replica
from falconq_cluster.server.raft.snapshots.incoming import IncomingStore
from falconq_cluster.server.raft.snapshots.transfer import (
    KEY_SPACE_END,
    Frozen,
    SnapshotPull,
    SnapshotPuller,
    SnapshotServer,
)
from falconq_cluster.server.storage.store import Reader
from tests.memory_store import MemoryStore
from tests.unit.server.raft.hand_parts import Files, HandDisk

SOME = {b"k%03d" % number: b"v" * number for number in range(40)}


class Pair:
    """A server with a store, a puller without, and frames that the test carries."""

    def __init__(self, pairs: dict[bytes, bytes], *, chunk_bytes: int = 100) -> None:
        self.now_ms = 1000
        self.store = MemoryStore()
        self.store.write(list(pairs.items()))
        self.frozen_count = 0
        self.is_leader = True
        self.asked: list[SnapshotFetch] = []
        self.answers: list[Frame] = []
        self.turns: list[Callable[[], None]] = []
        self.wholes: list[SnapshotPull] = []
        self.incoming_count = 0
        self.background = HandDisk()
        self.fatal: list[StopProcess] = []
        self.files = Files()
        self.replica = Replica(
            files=self.files, directory="/store", open_store=self.files.open_store, limits=MachineLimits()
        )
        self.server = SnapshotServer(
            freeze=self._freeze,
            send_bulk=lambda peer, frame: self.answers.append(frame),
            now_ms=lambda: self.now_ms,
            soon=self.turns.append,
            chunk_bytes=chunk_bytes,
        )
        self.puller = SnapshotPuller(
            incoming_store=self._incoming,
            send_bulk=self._fetch,
            now_ms=lambda: self.now_ms,
            whole=self.wholes.append,
        )

    def _freeze(self) -> Frozen | None:
        if not self.is_leader:
            return None
        self.frozen_count += 1
        return Frozen(self.store.snapshot(), 70 + self.frozen_count, 4, size_bytes=1000)

    def _incoming(self) -> IncomingStore:
        self.incoming_count += 1
        return IncomingStore(self.replica, self.background, self.fatal.append)

    def _fetch(self, _peer: str, frame: Frame) -> None:
        assert isinstance(frame, SnapshotFetch)
        self.asked.append(frame)

    def serve(self) -> None:
        """The requests that wait get their answers."""
        asked, self.asked = self.asked, []
        for frame in asked:
            self.server.fetch_received("n2", frame)
        while self.turns:
            self.turns.pop(0)()

    def work(self) -> None:
        """The background worker does what it has."""
        while self.background.run():
            pass

    def take(self, change: Callable[[Frame], Frame] = lambda frame: frame) -> list[str | None]:
        """The puller takes the answers that wait; why it gave up, for each."""
        answers, self.answers = self.answers, []
        taken: list[str | None] = []
        for frame in answers:
            changed = change(frame)
            if isinstance(changed, SnapshotChunk):
                taken.append(self.puller.chunk_received("n1", changed))
            else:
                assert isinstance(changed, SnapshotFailed)
                self.puller.failed("n1", changed)
        self.work()
        return taken

    def start(self) -> None:
        self.puller.start(source="n1", term=4)

    def transfer(self) -> None:
        self.start()
        while self.asked:
            self.serve()
            self.take()

    @property
    def pull(self) -> SnapshotPull:
        assert self.puller.pull is not None
        return self.puller.pull


def contents(store: Reader) -> dict[bytes, bytes]:
    return dict(store.scan(b"", KEY_SPACE_END))
