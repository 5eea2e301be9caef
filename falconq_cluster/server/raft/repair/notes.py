"""The files of a data directory that record damage and its repair (P27).

The file `damaged` names the store that must not be opened again. The repair is over as soon as the pointer file
`store/CURRENT` names another store, so a crash leaves either the whole damaged store or the whole new one. `finish`
then cleans up, and is idempotent.

The file `outdated` asks only the next start to replace an intact store in the same way. That store gets a note only
just before it is deleted or replaced, so until then any later start uses it again.
"""

from contextlib import suppress

import msgspec

from falconq_cluster.server.storage.files import FileSystem

DAMAGE_FILE = "damaged"
REPAIRED_FILE = "repaired"
OUTDATED_FILE = "outdated"
SET_ASIDE = "store/damaged"
OUTDATED = "the store is behind the leader's journal, and the disk has no room for a snapshot beside it"
"""The finding for a store that is replaced although it is intact. Notes are compared with it, so it must not change."""


class DamageNote(msgspec.Struct, frozen=True):
    finding: str
    generation: int | None = None
    """The number of the damaged store. It is None for other damage, which no repair mends."""


class RepairNote(msgspec.Struct, frozen=True):
    finding: str
    wall_ms: int


class DamageNotes:
    """The notes of one data directory. All methods block, and may raise OSError."""

    def __init__(self, files: FileSystem, data_dir: str) -> None:
        self._files = files
        self._data_dir = data_dir
        self.path = f"{data_dir}/{DAMAGE_FILE}"
        self.last_repair: RepairNote | None = None
        with suppress(msgspec.DecodeError, UnicodeDecodeError):
            data = files.read_file(f"{data_dir}/{REPAIRED_FILE}")
            self.last_repair = msgspec.json.decode(data or b"", type=RepairNote)

    def store_path(self, generation: int) -> str:
        return f"{self._data_dir}/store/{generation}"

    def read(self) -> DamageNote | None:
        data = self._files.read_file(self.path)
        try:
            return None if data is None else msgspec.json.decode(data, type=DamageNote)
        except msgspec.DecodeError, UnicodeDecodeError:  # Releases up to 0.4.0 wrote plain text.
            return DamageNote((data or b"").decode(errors="replace").strip())

    def write(self, note: DamageNote) -> None:
        self._files.replace_file(self.path, msgspec.json.encode(note) + b"\n")

    def finish(self, finding: str, generation: int, wall_ms: int) -> None:
        """Sets the damaged store aside and records the repair, once the pointer durably names another store."""
        if finding == OUTDATED:  # It is removed like any store that a snapshot replaces, and the disk is not suspect.
            self.remove()
            return
        files, old = self._files, self.store_path(generation)
        if files.exists(old):
            self.remove_set_aside()
            files.rename(old, f"{self._data_dir}/{SET_ASIDE}")
            files.sync_directory(f"{self._data_dir}/store")
        self.last_repair = RepairNote(finding, wall_ms)
        files.replace_file(f"{self._data_dir}/{REPAIRED_FILE}", msgspec.json.encode(self.last_repair) + b"\n")
        self.remove()

    def remove(self) -> None:
        """Durably forgets the noted damage."""
        self._files.remove_file(self.path)
        self._files.sync_directory(self._data_dir)

    def request_replacement(self) -> None:
        """Asks the next start to replace the store, which is outdated."""
        self._files.replace_file(f"{self._data_dir}/{OUTDATED_FILE}", b"")

    def take_request(self) -> bool:
        """Returns whether `request_replacement` was called before this start, and forgets that."""
        path = f"{self._data_dir}/{OUTDATED_FILE}"
        if is_requested := self._files.exists(path):
            self._files.remove_file(path)
            self._files.sync_directory(self._data_dir)
        return is_requested

    def remove_set_aside(self) -> None:
        """Frees the room of a damaged store that a repair has replaced."""
        self._files.remove_tree(f"{self._data_dir}/{SET_ASIDE}")
