"""A narrow send window is a fault, because it may carry less than the clients write. So healing widens it.

A window widens only when a frame is sent. One that is stuck therefore stays stuck, and fails its seed.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from unittest.mock import patch

from falconq_cluster.server.raft.send_window import SendWindow
from falconq_cluster.server.raft.times import RaftTimes

WIDE_BYTES = RaftTimes().send_window_bytes


def widening_windows(has_healed: Callable[[], bool]) -> AbstractContextManager[object]:
    """Within this context, send windows have their default size once `has_healed` returns true."""
    sent = SendWindow.sent

    def sent_and_widen(self: SendWindow, last_index: int, size_bytes: int) -> None:
        sent(self, last_index, size_bytes)
        if has_healed():
            self._bytes_max = WIDE_BYTES

    return patch.object(SendWindow, "sent", sent_and_widen)
