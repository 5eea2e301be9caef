"""Fetches the snapshot that replaces a damaged store (P27).

A leader serves its snapshot to any member that asks. The node goes on taking entries meanwhile, because the leader may
need it for a majority.

A follower whose disk has no room for a snapshot beside its intact store restarts, and then takes the same path.
"""

from falconq_cluster.server.raft.core import Core
from falconq_cluster.server.raft.ports import DiskWorker
from falconq_cluster.server.raft.snapshots.transfer import SnapshotPull, SnapshotPuller
from falconq_cluster.server.storage.disk_errors import stop_for

RETRY_MS = 1000
MEASURE_AGAIN_MS = 600_000
"""A snapshot that was too large is measured again after this time, because the leader's store may have shrunk."""


class StoreRepair:
    """Starts the pulls of a node under repair; `SnapshotInstall` installs them like any other."""

    def __init__(self, core: Core, puller: SnapshotPuller, background: DiskWorker) -> None:
        self._core = core
        self._puller = puller
        self._background = background
        self._next_ms = 0
        self._measured_ms: int | None = None
        """When the last trial ended. A trial is a pull that measures a snapshot without storing it."""

    @property
    def needs_room(self) -> bool:
        """Whether the damaged store has to be deleted before a snapshot can be stored."""
        damaged = self._core.replica.damaged
        return damaged is not None and not damaged.has_room

    @property
    def waits_for_room(self) -> bool:
        """Whether a pull would be in vain, because the store may not be deleted now, or that would not be enough."""
        if self.needs_room and not self._are_others_enough():
            return True
        now = self._core.clock.monotonic_ms()
        return bool(self._missing_bytes()) and now < (self._measured_ms or 0) + MEASURE_AGAIN_MS

    def explain(self) -> list[str]:
        """Why the repair keeps this node from serving, and what it waits for."""
        if (damaged := self._core.replica.damaged) is None:
            return []
        state = "its store is outdated" if damaged.is_outdated else "its store is damaged"
        if self._puller.pull is not None:
            return [f"{state}, and is being copied from the leader"]
        if missing_bytes := self._missing_bytes():
            return [f"{state}, and the disk lacks {missing_bytes} bytes for a new one: enlarge it"]
        if self.needs_room and not self._are_others_enough():
            return [f"{state}, and the disk has no room for two: enlarge it, or start the other members"]
        return [f"{state}, and the repair waits for a leader with an intact one"]

    def beat(self) -> None:
        """Starts a snapshot pull if one is needed. A leader also opens bulk connections to the peers under repair."""
        core = self._core
        if core.library.leads:
            for peer in core.membership.repairing_peers():
                core.network.open_bulk(peer)  # The peer may be unable to dial this node.
        if core.replica.damaged is not None:
            core.replica.damaged.look_for_room()
        leader, now = core.library.leader, core.clock.monotonic_ms()
        if core.replica.damaged is None or leader is None or now < self._next_ms:
            return
        if not core.membership.is_intact(leader) or not core.election.hears_live_leader() or self.waits_for_room:
            return
        self._next_ms = now + RETRY_MS
        self._puller.start(source=leader, term=core.library.term)

    def keep_room(self) -> str | None:
        """Abandons a snapshot that is larger than expected before it fills the disk, and then returns the reason."""
        damaged, pull = self._core.replica.damaged, self._puller.pull
        # Free space is checked only after the first write, when any deletion of the damaged store has finished.
        if pull is None or pull.is_whole or pull.store.is_trial or not pull.written_count:
            return None
        if damaged is None:
            self._core.on_snapshot_grown()
            return None
        if not damaged.room.is_running_out():
            return None
        self._puller.give_up()
        damaged.room.ran_out(pull.size_bytes)
        damaged.has_room, self._measured_ms = False, None
        return "the disk has no room for it"

    def trial_received(self, pull: SnapshotPull) -> None:
        """Handles the end of a trial pull, which proves that the source can read its whole store.

        The damaged store is deleted if the snapshot needs its space, fits there, and can replace it.
        """
        core, damaged = self._core, self._core.replica.damaged
        self._puller.give_up()
        if damaged is None:
            return
        self._measured_ms = core.clock.monotonic_ms()
        damaged.room.saw_snapshot(pull.size_bytes, pull.pairs_count)
        damaged.look_for_room()
        if damaged.has_room:
            return
        if missing_bytes := self._missing_bytes():
            core.log("store_repair_needs_room", missing_bytes=missing_bytes)
        elif pull.index >= damaged.checkpoint.index and self._are_others_enough():
            damaged.has_room = True  # The next pull uses the same worker, so it writes only after the deletion.
            self._background.submit([damaged.delete], self._deleted)
            core.log("damaged_store_deleted", source=pull.source)

    def _missing_bytes(self) -> int:
        """How much the disk lacks for the last trial's snapshot, even without the damaged store."""
        damaged = self._core.replica.damaged
        return 0 if damaged is None or damaged.has_room or self._measured_ms is None else damaged.room.missing_bytes()

    def _deleted(self, error: BaseException | None) -> None:
        if error is not None:
            raise stop_for("the damaged store could not be deleted", error)

    def _are_others_enough(self) -> bool:
        membership = self._core.membership
        return 2 * sum(map(membership.is_intact, membership.others)) > len(membership.voters)
