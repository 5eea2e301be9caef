"""Manages the files of a damaged store, which may hold the only copy of some data until the repair is done (P27)."""

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass

from falconq_cluster.server.raft.repair.checkpoints import Checkpoint
from falconq_cluster.server.raft.repair.notes import OUTDATED, DamageNote, DamageNotes
from falconq_cluster.server.raft.repair.room import SnapshotRoom
from falconq_cluster.server.storage.files import FileSystem
from falconq_cluster.server.storage.held import HELD

Action = Callable[[], None]


@dataclass(slots=True)
class DamagedStore:
    """A store that waits for its replacement. Its methods, and the steps they return, block and may raise OSError."""

    files: FileSystem
    notes: DamageNotes
    finding: str
    generation: int
    checkpoint: Checkpoint
    wall_ms: Callable[[], int]
    room: SnapshotRoom
    has_room: bool = True
    """Whether the disk has space for the next snapshot. If not, that pull is a trial: it is read but not stored."""

    @property
    def is_outdated(self) -> bool:
        """Whether the store is intact, and is replaced only because a snapshot did not fit beside it."""
        return self.finding == OUTDATED

    def measure(self) -> None:
        """Decides `has_room`, assuming that the snapshot will be as large as this store."""
        path, size = self.notes.store_path(self.generation), 0
        for name in sorted(set(self.files.list_directory(path)) - {HELD}):
            with closing(self.files.open_file(f"{path}/{name}")) as file:
                size += file.size()
        self.room.damaged_bytes = self.room.snapshot_bytes = size
        self.has_room = self.room.fits_beside()

    def look_for_room(self) -> None:
        """Sets `has_room` if disk space was freed since `measure`.

        It never clears the flag, because the incoming snapshot itself may be using that space.
        """
        self.has_room = self.has_room or self.room.fits_beside()

    def replacing(self, switch: Sequence[Action]) -> list[Action]:
        """The steps that make a snapshot the current store, with those that end the repair."""
        return [self._note, *switch, lambda: self.notes.finish(self.finding, self.generation, self.wall_ms())]

    def delete(self) -> None:
        """Empties the store's directory."""
        path = self.notes.store_path(self.generation)
        self._note()
        self.files.remove_tree(path)
        self.files.make_directory(path)
        self.room.damaged_bytes = 0

    def mend_pointer(self, pointer: str) -> None:
        """Rewrites a damaged pointer file to name this store.

        The damage note is written first, so that no later start opens the store.
        """
        self._note()
        self.files.replace_file(pointer, b"%d" % self.generation)

    def _note(self) -> None:
        """Writes the damage note, unless it exists already.

        Damage that is found at startup has no note until now, so that the next start can use the store if the cause
        goes away.
        """
        if self.notes.read() != (note := DamageNote(self.finding, self.generation)):
            self.notes.write(note)
