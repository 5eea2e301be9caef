"""A narrow send window is a fault: it may carry less than the clients write. So healing ends it.

Rules: a window widens only when a frame is sent. One that is stuck stays stuck, and fails its seed.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from unittest.mock import patch

from falconq_cluster.raft.core import RaftTimes
from falconq_cluster.raft.send_window import SendWindow

WIDE_BYTES = RaftTimes().send_window_bytes


def widening_windows(has_healed: Callable[[], bool]) -> AbstractContextManager[object]:
    """Within it, windows have their usual size once `has_healed` says so."""
    sent = SendWindow.sent

    def sent_and_widen(self: SendWindow, last_index: int, size_bytes: int) -> None:
        sent(self, last_index, size_bytes)
        if has_healed():
            self._bytes_max = WIDE_BYTES

    return patch.object(SendWindow, "sent", sent_and_widen)
