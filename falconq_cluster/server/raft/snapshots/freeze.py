"""Keeps a node that was restored as standalone in the backup's exact state, for as long as clients only read.

Rules:
- While a node is frozen, log time and elapsed time stay at the backup's last entry, and the leader does no upkeep. So
  no lease, message or consumer expires, nothing is trimmed, and no schedule runs.
- The first request that may change something ends this for good, because leases and deadlines need time to pass.
"""

from collections.abc import Callable

from falconq_cluster.server.raft.ports import EventLog
from falconq_cluster.server.storage.files import FileSystem

FROZEN_FILE = "frozen"
"""Exists in the data directory of a frozen node."""


class Freeze:
    """Whether a node is frozen. By default it is not."""

    def __init__(self, record_thaw: Callable[[], None] | None = None) -> None:
        self._record_thaw = record_thaw
        self.is_frozen = record_thaw is not None

    @classmethod
    def load(cls, files: FileSystem, data_dir: str, log: EventLog) -> Freeze:
        path = f"{data_dir}/{FROZEN_FILE}"

        def record_thaw() -> None:
            files.remove_file(path)
            files.sync_directory(data_dir)
            log("standalone_resumed")

        return cls(record_thaw if files.exists(path) else None)

    def thaw(self) -> None:
        """Lets time pass from now on, also after a restart. Raises: OSError."""
        if self.is_frozen and self._record_thaw is not None:
            self._record_thaw()
            self.is_frozen = False
