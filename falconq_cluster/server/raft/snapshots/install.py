"""Installing snapshots, and flushing the store: the slow disk work next to the log.

Rules:
- A snapshot is installed only in the term and under the leader that offered it, and only above the applied index (P8).
- Before that, its rolling hash is compared with those of the connected members.
- No step runs while the stores are switched.
- A journal that holds the snapshot's last entry keeps the later entries.
- Work that grows with the state runs in the background worker, one job at a time.
"""

from collections.abc import Callable, Sequence

from falconq_cluster.common.errors import StopProcess
from falconq_cluster.server.machine.room.rule import Depth
from falconq_cluster.server.raft.core import Core
from falconq_cluster.server.raft.frames import (
    Frame,
    HashQuery,
    HashReply,
    SnapshotChunk,
    SnapshotFailed,
    SnapshotFetch,
    SnapshotInstalled,
    SnapshotOffer,
)
from falconq_cluster.server.raft.ports import DiskWorker
from falconq_cluster.server.raft.repair.repair import StoreRepair
from falconq_cluster.server.raft.snapshots.incoming import IncomingStore
from falconq_cluster.server.raft.snapshots.transfer import (
    KEY_SPACE_END,
    Frozen,
    SnapshotPull,
    SnapshotPuller,
    SnapshotServer,
)
from falconq_cluster.server.raft.snapshots.witnesses import Witnesses
from falconq_cluster.server.storage.disk_errors import stop_for

SECOND_OPINION_MS = 500
"""Members have this long to report their hash of a snapshot; then the replies so far decide."""
CUT_AGAIN_MS = 1000
JOURNAL_PINNED_TIMES = 4
"""Followers and transfers keep the journal up to this many times its usual size, or, while the disk has
room, up to a snapshot's size. A disk that has used half of its reserve keeps no more than the usual size."""


class SnapshotInstall:
    """Serves and installs one node's snapshots, and flushes its store."""

    def __init__(
        self,
        core: Core,
        *,
        background: DiskWorker,
        exclusive: Callable[[Callable[[], None], Callable[[], None]], None],
        installed: Callable[[], None],
        guarded: Callable[[Callable[[], None]], None],
        fatal: Callable[[StopProcess], None],
        needed_index: Callable[[], int | None],
    ) -> None:
        """`exclusive(work, then)` runs blocking work while no sync and no step runs, then calls `then`.

        `guarded(call)` runs a timer's or worker's callback: an exception in it stops the process.
        `needed_index` is the lowest index that a connected follower still needs from this leader's journal.
        """
        self._core = core
        self._background = background
        self._exclusive = exclusive
        self._installed = installed
        self._guarded = guarded
        self._fatal = fatal
        self._needed_index = needed_index
        self._is_flushing = False
        self._must_flush_again = False
        self._cut_ms = 0
        self._verified: SnapshotPull | None = None
        self._witnesses = Witnesses(members_count=1, digest=b"", asked=())
        """Other members' hashes for the verified pull."""
        self._switching: SnapshotPull | None = None
        """The pull that is being installed.

        Its store may be the current one on disk already, so no other pull may replace it until `_switched` has run.
        """
        self._is_pointer_moved = False
        self.server = SnapshotServer(
            freeze=self._freeze,
            send_bulk=core.network.send_bulk,
            now_ms=core.clock.monotonic_ms,
            soon=lambda call: self._later(0, call),
            chunk_bytes=core.times.snapshot_chunk_bytes,
        )
        self.puller = SnapshotPuller(
            incoming_store=lambda: IncomingStore(
                core.replica, _Guarded(background, guarded), fatal, is_trial=self.repair.needs_room
            ),
            send_bulk=core.network.send_bulk,
            now_ms=core.clock.monotonic_ms,
            whole=self._received,
        )
        self.repair = StoreRepair(core, self.puller, _Guarded(background, guarded))

    @property
    def is_installing(self) -> bool:
        """Whether a snapshot is being pulled or installed."""
        return self.puller.pull is not None

    def frame_received(self, peer: str, frame: Frame) -> None:
        """Handle a frame of a transfer, or another member's hash for the snapshot's index."""
        if isinstance(frame, SnapshotFetch):
            self.server.fetch_received(peer, frame)
        elif isinstance(frame, SnapshotChunk):
            problem = self.puller.chunk_received(peer, frame) or self.repair.keep_room()
            if problem:
                self._core.log("snapshot_given_up", reason=problem)
        elif isinstance(frame, SnapshotFailed):
            self.puller.failed(peer, frame)
        elif isinstance(frame, SnapshotOffer):
            self._offered(peer, frame)
        elif isinstance(frame, HashReply):
            self._witness_spoke(peer, frame)

    def beat(self) -> None:
        """End idle transfers, and those of a former leader, which must not be installed (S22)."""
        if not self._core.library.leads:
            self.server.close()
        self.server.close_idle()
        self.puller.check_idle()
        if self._switching is None:
            self.repair.beat()
        self._cut_large_journal()

    def _cut_large_journal(self) -> None:
        """Periodically truncate the front of an oversized journal.

        This frees the entries that were kept for a follower even when no new entry arrives to trigger a flush.
        """
        core = self._core
        now = core.clock.monotonic_ms()
        if now - self._cut_ms >= CUT_AGAIN_MS and not self.is_installing:
            self._cut_ms = now
            if core.journal.bytes_on_disk > core.times.journal_bytes_max:
                self.cut_journal()

    def peer_lost(self, peer: str) -> None:
        """End the peer's transfers: its connection is gone or was replaced."""
        self.server.peer_lost(peer)
        self.puller.source_lost(peer)

    def close(self) -> None:
        """End all transfers."""
        self.server.close()
        if self._switching is not None:
            self._switching.store.release()
            self.puller.pull = None
        self.puller.give_up()

    def _later(self, delay_ms: int, call: Callable[[], None]) -> None:
        self._core.clock.call_later(delay_ms, lambda: self._guarded(call))

    def _submit(self, work: Callable[[], None], done: Callable[[BaseException | None], None]) -> None:
        _Guarded(self._background, self._guarded).submit([work], done)

    # Snapshots.

    def _freeze(self) -> Frozen | None:
        """The current state; None unless this node leads, since a follower's snapshot would not be installed."""
        replica = self._core.replica
        if not self._core.library.leads or replica.damaged is not None:
            return None
        self._core.counters.snapshots_served += 1
        return Frozen(
            replica.store.snapshot(),
            replica.machine.applied_index,
            replica.machine.applied_term,
            size_bytes=replica.store.approximate_bytes(b"", KEY_SPACE_END),
        )

    def _offered(self, peer: str, frame: SnapshotOffer) -> None:
        core = self._core
        if frame.term < core.library.term or core.library.leads or self._switching is not None:
            return
        if frame.term > core.library.term:
            core.library.adopt_term(frame.term)
            core.request_step()
        if core.library.leader is None:
            core.library.follow(peer)
        core.election.leader_heard()
        if self.puller.pull is None and frame.index <= core.library.last_applied:
            # The leader has missed this node's replies. Without this one, it would keep offering an obsolete snapshot.
            core.promise(peer, SnapshotInstalled(frame.term, frame.index))
            core.request_step()
            return
        if self.repair.waits_for_room:
            return
        if self.puller.pull is None:
            core.log("snapshot_pull_started", source=peer, term=frame.term, index=frame.index)
        self.puller.start(source=peer, term=frame.term)

    def _received(self, pull: SnapshotPull) -> None:
        if pull.store.is_trial:
            self.repair.trial_received(pull)
        else:
            pull.store.finish(lambda: self._ask_witnesses(pull))

    def _ask_witnesses(self, pull: SnapshotPull) -> None:
        core = self._core
        asked = [peer for peer in core.others if peer != pull.source and core.membership.counts(peer)]
        if not pull.store.machine.is_digest_comparable:
            asked = []
        self._verified = pull
        members_count = len(core.membership.voters)
        self._witnesses = Witnesses(members_count=members_count, digest=pull.store.machine.digest, asked=asked)
        for peer in asked:
            core.network.send(peer, HashQuery(pull.index))
        self._later(SECOND_OPINION_MS if asked else 0, lambda: self._judge(pull))

    def _witness_spoke(self, peer: str, frame: HashReply) -> None:
        pull = self._verified
        if pull is None or frame.index != pull.index or not self._core.membership.counts(peer):
            return
        self._witnesses.spoke(peer, frame.digest)
        if self._witnesses.are_decided:
            self._judge(pull)

    def _judge(self, pull: SnapshotPull) -> None:
        """Install or drop the pull, once the witnesses are decided or their time is over."""
        if self._verified is not pull:
            return
        self._verified = None
        if self.puller.pull is not pull:
            return
        if self._witnesses.agree:
            self._install(pull)
        else:
            self._core.log("snapshot_disagrees", source=pull.source, index=pull.index)
            self.puller.give_up()

    def _install(self, pull: SnapshotPull) -> None:
        self._switching = pull
        self._exclusive(self._switch_work(pull), lambda: self._switched(pull))

    def _switch_work(self, pull: SnapshotPull) -> Callable[[], None]:
        replica = self._core.replica
        steps = [replica.switch_job(), replica.checkpoint_job(pull.store.machine)]
        if replica.damaged is not None:
            steps = replica.damaged.replacing(steps)
        self._is_pointer_moved = False

        def work() -> None:
            if self.may_install(pull):
                self._is_pointer_moved = True
                for step in steps:
                    step()

        return work

    def may_install(self, pull: SnapshotPull) -> bool:
        """Whether the snapshot is newer than the applied state, and its term and leader are still current.

        Otherwise it could erase entries that were acknowledged meanwhile (S22). Under repair, the journal holds the
        checkpoint's entry and all later ones, so a snapshot of exactly that entry is enough (P27).
        """
        core = self._core
        is_same_leader = core.library.term == pull.term and core.library.leader in (None, pull.source)
        index_min = core.library.last_applied + (core.replica.damaged is None)
        return pull.index >= index_min and is_same_leader and not core.library.leads

    def _switched(self, pull: SnapshotPull) -> None:
        core = self._core
        self._switching = None
        if not self._is_pointer_moved:
            core.log("snapshot_too_late", index=pull.index, applied_index=core.library.last_applied)
            self.puller.give_up()
            return
        self.puller.pull = None
        self.server.close()  # It serves the old store.
        damaged = core.replica.damaged
        remove_old = core.replica.switched(pull.store.store, pull.store.machine)
        if core.journal.term_at(pull.index) == pull.last_term:
            core.journal.cut_front(pull.index)
        else:
            core.journal.restart_at(pull.index, pull.last_term)
        core.library.restart_at(pull.index)
        core.counters.snapshots_installed += 1
        core.log("snapshot_installed", source=pull.source, index=pull.index, term=pull.last_term)
        core.promise(pull.source, SnapshotInstalled(pull.term, pull.index))
        self._submit(remove_old, self._old_removed)
        if damaged is not None:
            core.log("store_repaired", source=pull.source, finding=damaged.finding)
            core.request_check()
        self._installed()

    def _old_removed(self, error: BaseException | None) -> None:
        if error is not None:
            self._fatal(stop_for("the store before the snapshot could not be removed", error))

    # Flushes.

    def flush(self, *, is_urgent: bool = False, cuts_journal: bool = True) -> bool:
        """Flush the store, then cut the journal. Returns whether a flush has begun.

        If a flush is running, an urgent request is run after it, and any other request is ignored.
        """
        core = self._core
        replica = core.replica
        if self._is_flushing or replica.unflushed_count <= 0:
            self._must_flush_again |= is_urgent and self._is_flushing
            return False
        index, work = replica.flush_job()
        self._is_flushing = True

        def flushed(error: BaseException | None) -> None:
            self._is_flushing = False
            if error is not None:
                self._fatal(stop_for("the store could not be flushed", error))
            elif core.replica is replica and replica.machine.applied_index >= index:
                replica.flushed(index)
                if cuts_journal:
                    self.cut_journal()
            must_flush, self._must_flush_again = self._must_flush_again, False
            if must_flush:
                self.flush(is_urgent=True)

        self._submit(work, flushed)
        return True

    def cut_journal(self) -> None:
        """Drop journal entries before the flushed index, except those that followers or transfers still need."""
        core = self._core
        journal = core.journal
        flushed = min(core.replica.flushed_index, core.library.last_applied)
        is_large = journal.bytes_on_disk > core.times.journal_bytes_max
        index = flushed if is_large else flushed - core.times.journal_keep_entries
        size_bytes = journal.bytes_on_disk
        # The others go on taking messages while they have room, so entries kept for them could fill this disk alone.
        is_disk_short = core.membership.disk_depth > Depth.RESERVE
        is_bearable = size_bytes < (1 if is_disk_short else JOURNAL_PINNED_TIMES) * core.times.journal_bytes_max
        needed: list[int | None] = []
        if is_bearable:
            needed = [self.server.pinned_index(0), self._needed_index()]
        elif not core.membership.disk_depth:
            fits = size_bytes <= core.replica.store.approximate_bytes(b"", KEY_SPACE_END)
            needed = [self.server.pinned_index(size_bytes), self._needed_index() if fits else None]
        index = min([index, *(each for each in needed if each is not None)])
        if index > journal.first_index:
            journal.cut_front(index)
            core.request_step()


class _Guarded:
    """The background worker, with guarded callbacks."""

    def __init__(self, worker: DiskWorker, guarded: Callable[[Callable[[], None]], None]) -> None:
        self._worker = worker
        self._guarded = guarded

    def submit(self, steps: Sequence[Callable[[], None]], done: Callable[[BaseException | None], None]) -> None:
        self._worker.submit(steps, lambda error: self._guarded(lambda: done(error)))
