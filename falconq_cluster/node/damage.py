"""Damaged data: ends a node that finds its store damaged or unreadable, and keeps it from starting with the same data.

Rules:
- The first thread that finds damage ends the process, so that clients move to nodes with intact data and another leader
  can be elected.
- A note in the data directory refuses the next start: the node would serve until it reads the damaged part again, and
  each crash leaves requests with an unknown outcome. Replacing the data removes the note.
"""

from __future__ import annotations

from collections.abc import Callable

from falconq_cluster.errors import EXIT_DISK, CorruptionError, StopProcess
from falconq_cluster.storage.disk_errors import stop_for
from falconq_cluster.storage.files import FileSystem

DAMAGE_FILE = "damaged"


class DamageGuard:
    """The damage note of one data directory."""

    def __init__(self, files: FileSystem, data_dir: str, end: Callable[[StopProcess], None]) -> None:
        self._files = files
        self._file = f"{data_dir}/{DAMAGE_FILE}"
        self._end = end
        self.is_serving = False
        """False during the start, which reports damage by itself."""

    def check(self) -> None:
        """Raises: CorruptionError when damage was found earlier in the same data."""
        note = self._files.read_file(self._file)
        if note is not None:
            raise CorruptionError(
                f"{note.decode(errors='replace').strip()} (found before the last stop; see {self._file})"
            )

    def met(self, error: CorruptionError | OSError) -> None:
        """Ends the process and reports the error.

        Only damage is noted: a disk that fails to read may work after the next start.
        """
        if not self.is_serving:
            return
        if isinstance(error, OSError):
            self._end(stop_for("the store could not be read", error))
            return
        try:
            self._files.replace_file(self._file, f"{error}\n".encode())
        except OSError as failed:
            error.add_note(f"this could not be noted in {self._file}: {failed}")
        self._end(StopProcess("; ".join([str(error), *getattr(error, "__notes__", [])]), EXIT_DISK))
