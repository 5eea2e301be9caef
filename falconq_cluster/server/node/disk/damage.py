"""Decides what a node does about damaged data: repair its store or journal, or stop (P27).

Rules:
- The first thread that finds damage in the store ends the process, so that clients move to nodes with intact data and
  another leader can be elected. Damage in the journal ends it only if the store has not yet applied a lost entry.
- A note in the data directory keeps the next start from using that data: the node would serve until it reads the
  damaged part again, and each crash leaves requests with an unknown outcome.
- An intact store is replaced in the same way if the snapshot that it needs does not fit beside it. That says nothing
  about the disk's health, so it neither counts as a repair nor has to wait after one.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from falconq_cluster.common.errors import EXIT_DISK, REPLACE_DATA, CorruptionError, StopProcess
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.machine.machine import Machine, read_version
from falconq_cluster.server.machine.versions import LATEST_VERSION, require_readable
from falconq_cluster.server.raft.journal.salvage import salvage
from falconq_cluster.server.raft.membership.disk_identity import DiskIdentity
from falconq_cluster.server.raft.repair.checkpoints import Checkpoint, checkpoint_of
from falconq_cluster.server.raft.repair.damaged_store import DamagedStore
from falconq_cluster.server.raft.repair.notes import OUTDATED, DamageNote, DamageNotes
from falconq_cluster.server.raft.repair.room import FreeSpace, SnapshotRoom
from falconq_cluster.server.raft.replica import POINTER, read_generations, read_pointer
from falconq_cluster.server.storage.files import FileSystem
from falconq_cluster.server.storage.store import Store, StoreDamageError


@dataclass(frozen=True, slots=True)
class RepairLimits:
    """See docs/reference/configuration.md."""

    store_repair: bool = True
    store_repair_interval_ms: int = 86_400_000
    store_compression: bool = False


class RestartProcess(StopProcess):
    """The process must end, and its next start will repair the store."""


def finding_of(error: BaseException | str) -> str:
    """Returns the description of the damage, without the advice to the operator."""
    return str(error).removesuffix(f"; {REPLACE_DATA}")


def salvage_journal(
    files: FileSystem,
    data_dir: str,
    open_store: Callable[[str], Store],
    identity: DiskIdentity,
    *,
    is_leaving: bool,
    reads_version: int = LATEST_VERSION,
) -> bool:
    """Rewrites a stopped node's damaged journal if its store has all the lost entries. Returns whether it did.

    `is_leaving` says that the data begins a new cluster, in which no earlier vote counts.
    Raises: ConfigurationError, OSError.
    """
    with suppress(CorruptionError):
        path = f"{data_dir}/store/{read_generations(files, f'{data_dir}/store')[0]}"
        if not files.exists(path):
            return False
        store = open_store(path)
        try:
            require_readable(read_version(store), reads_version)
            machine = Machine.load(store)
        finally:
            store.discard()
        return salvage(
            files,
            f"{data_dir}/journal",
            node_id=identity.node_id,
            disk_id=identity.disk_id,
            stored=(machine.applied_index, machine.applied_term),
            needs_vote=not is_leaving and machine.members.keys() != {identity.node_id},
        )
    return False


class DamageGuard:
    """Handles the damage of one data directory."""

    def __init__(
        self,
        files: FileSystem,
        data_dir: str,
        node_id: str,
        limits: RepairLimits,
        clock: Clock,
        end: Callable[[StopProcess], None],
    ) -> None:
        self._files = files
        self._stores = f"{data_dir}/store"
        self._node_id = node_id
        self._limits = limits
        self._clock = clock
        self._end = end
        self._ending = threading.RLock()
        """This lock keeps two threads from writing the note at once, since they would share its temporary file."""
        self.notes = DamageNotes(files, data_dir)

    def read_note(self) -> str | None:
        """Returns the damage that an earlier run noted for the current store, or None.

        If a repair has replaced the damaged store since, this records the end of that repair and returns None.

        Raises: CorruptionError if the noted damage is not in a store; OSError.
        """
        note = self.notes.read()
        if note is None:
            return None
        finding = f"{note.finding} (found before the last stop; see {self.notes.path})"
        if note.generation is None:
            raise CorruptionError(finding)
        self._files.make_directory(self._stores)
        # The file that names the current store may be visible but not yet durable.
        self._files.sync_directory(self._stores)
        try:
            current = read_pointer(self._files, self._stores)
        except CorruptionError:
            return note.finding
        if current == note.generation:
            # A repair may have been interrupted while it deleted the damaged store, so make sure that the directory
            # exists.
            self._files.make_directory(self.notes.store_path(current))
        if current <= note.generation or not self._files.exists(self.notes.store_path(current)):
            return note.finding
        self.notes.finish(note.finding, note.generation, self._clock.wall_ms())
        return None

    def begin_repair(self, finding: str, checkpoint: Checkpoint | None, space: Callable[[], FreeSpace]) -> DamagedStore:
        """Raises: CorruptionError if the store may not be repaired; OSError."""
        obstacle = self._obstacle_to_replacing(checkpoint) if finding == OUTDATED else self._obstacle(checkpoint)
        if obstacle or checkpoint is None:
            if self._files.exists(self.notes.path):
                finding += f" (found before the last stop; see {self.notes.path})"
            raise CorruptionError(_refusal(finding, obstacle))
        generation, is_named = self._damaged_generation(finding)
        self.notes.remove_set_aside()
        room = SnapshotRoom(space, self._limits.store_compression)
        damaged = DamagedStore(self._files, self.notes, finding, generation, checkpoint, self._clock.wall_ms, room)
        if not is_named:
            damaged.mend_pointer(f"{self._stores}/{POINTER}")
        return damaged

    def _damaged_generation(self, finding: str) -> tuple[int, bool]:
        """Returns the number of the damaged store's directory, and whether it was read from the pointer file.

        That file names the store in use. If it can't be read, the number comes from the directory listing.
        Raises: CorruptionError.
        """
        with suppress(CorruptionError):
            return read_generations(self._files, self._stores)[0], True
        present = [int(name) for name in self._files.list_directory(self._stores) if name.isdigit()]
        if len(present) > 1:  # A repair would delete all but one, and any of them may be the last copy.
            raise CorruptionError(_refusal(finding, "it is unknown which of its stores was in use"))
        return max(present, default=0), False

    def store_damaged(self, error: StoreDamageError, machine: Machine) -> None:
        """Notes the damage on disk and ends the process.

        If a repair is allowed, the process restarts to carry it out.
        """
        with self._ending:
            failure = self._note(DamageNote(error.finding, int(error.path.rpartition("/")[2])))
            obstacle = failure or self._obstacle(checkpoint_of(machine))
            if obstacle:
                self._end(StopProcess(_refusal(error.finding, obstacle), EXIT_DISK))
            else:
                self._end(RestartProcess(error.finding, EXIT_DISK))

    def store_outdated(self, checkpoint: Checkpoint | None) -> None:
        """Restarts the process to replace its intact store, beside which a snapshot has no room. Raises: OSError.

        It does nothing if the store may not be replaced. The snapshot then gets the last bytes of the disk.
        """
        if not self._obstacle_to_replacing(checkpoint):
            with self._ending:
                self.notes.request_replacement()
                self._end(RestartProcess(OUTDATED, EXIT_DISK))

    def take_request(self, checkpoint: Checkpoint | None) -> str | None:
        """Returns the finding if the last run has asked to replace its store, and that is allowed. Raises: OSError."""
        return OUTDATED if self.notes.take_request() and not self._obstacle_to_replacing(checkpoint) else None

    def journal_damaged(self, error: BaseException) -> None:
        """Notes the journal's damage on disk and ends the process.

        Without the note, the next start could mistake damage in the journal's last records for a write that a crash
        interrupted, and silently drop them.
        """
        text = f"{finding_of(error)}; {REPLACE_DATA}"
        with self._ending:
            failure = self._note(DamageNote(text))
            self._end(StopProcess(f"{text}; {failure}" if failure else text, EXIT_DISK))

    def _note(self, note: DamageNote) -> str:
        """Returns why the note could not be written, or "" if it was."""
        try:
            self.notes.write(note)
        except OSError as error:
            return f"this could not be noted in {self.notes.path}: {error}"
        return ""

    def _obstacle(self, checkpoint: Checkpoint | None) -> str:
        """Returns why the store may not be repaired, or "" if it may."""
        if obstacle := self._obstacle_to_replacing(checkpoint):
            return obstacle
        last = self.notes.last_repair
        if last is not None and abs(self._clock.wall_ms() - last.wall_ms) < self._limits.store_repair_interval_ms:
            return "the last repair was less than store_repair_interval_ms ago, so the disk is probably failing"
        return ""

    def _obstacle_to_replacing(self, checkpoint: Checkpoint | None) -> str:
        """Returns why the node may not run without its store until it has another, or "" if it may."""
        if not self._limits.store_repair:
            return "store_repair is off"
        if checkpoint is None or not checkpoint.cluster.cluster_id:
            return "the node has no record of its cluster's members outside the store"
        if checkpoint.cluster.members.keys() <= {self._node_id}:
            return "there is no other member"
        return ""


def _refusal(finding: str, obstacle: str) -> str:
    return f"{finding}; it is not repaired, because {obstacle}; {REPLACE_DATA}"
