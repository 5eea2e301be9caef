"""Flow control of the log: the entries that were sent to one follower and are not acknowledged yet (L13).

Rules:
- A follower is sent more only while its window has room, so a backlog of any size takes bounded memory on both sides.
"""

from collections import deque


class SendWindow:
    """Counts unacknowledged bytes; it is full from `bytes_max` on, so one frame may exceed that."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._frames: deque[tuple[int, int]] = deque()
        """(last index, bytes) of each frame, in the order of sending."""

    @property
    def is_full(self) -> bool:
        return self._bytes >= self._bytes_max

    def sent(self, last_index: int, size_bytes: int) -> None:
        """Note a frame whose entries end at `last_index`."""
        self._frames.append((last_index, size_bytes))
        self._bytes += size_bytes

    def acknowledged(self, index: int) -> None:
        """Free the frames that end at or before `index`."""
        frames = self._frames
        while frames and frames[0][0] <= index:
            self._bytes -= frames.popleft()[1]

    def clear(self) -> None:
        """Forget all frames: none of them will be acknowledged."""
        self._frames.clear()
        self._bytes = 0
