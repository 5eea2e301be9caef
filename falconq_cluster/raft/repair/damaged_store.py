"""The files of a store that is being repaired, which may be the last copy of something until that is done (P27)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass

from falconq_cluster.raft.repair.checkpoints import Checkpoint
from falconq_cluster.raft.repair.notes import DamageNote, DamageNotes
from falconq_cluster.raft.repair.room import SnapshotRoom
from falconq_cluster.storage.files import FileSystem
from falconq_cluster.storage.held import HELD

Step = Callable[[], None]


@dataclass(slots=True)
class DamagedStore:
    """Its methods and their steps block, and may raise OSError."""

    files: FileSystem
    notes: DamageNotes
    finding: str
    generation: int
    checkpoint: Checkpoint
    wall_ms: Callable[[], int]
    room: SnapshotRoom
    has_room: bool = True
    """Whether the next snapshot is stored. Otherwise it is only a trial."""

    def measure(self) -> None:
        """Decides `has_room`, assuming that the snapshot will be as large as this store."""
        path, size = self.notes.store_path(self.generation), 0
        for name in sorted(set(self.files.list_directory(path)) - {HELD}):
            with closing(self.files.open_file(f"{path}/{name}")) as file:
                size += file.size()
        self.room.damaged_bytes = self.room.snapshot_bytes = size
        self.has_room = self.room.fits_beside()

    def look_for_room(self) -> None:
        """Notices room that was made since `measure`. A snapshot that has begun to use it does not take it away."""
        self.has_room = self.has_room or self.room.fits_beside()

    def replacing(self, switch: Sequence[Step]) -> list[Step]:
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
        """Lets a damaged pointer name this store, after the note that keeps every start from opening it."""
        self._note()
        self.files.replace_file(pointer, b"%d" % self.generation)

    def _note(self) -> None:
        """Damage that a start finds has no note so far: if its cause goes away, the next start can use the store."""
        if self.notes.read() != (note := DamageNote(self.finding, self.generation)):
            self.notes.write(note)
