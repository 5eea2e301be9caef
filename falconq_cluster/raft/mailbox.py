"""The mailbox for bulletins: what members tell each other beside the log.

Rules:
- A bulletin is only kept here, and read outside of the driver's steps: no mistake in it can stop consensus.
- Bulletins may be lost; when nobody reads them, the oldest go.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from falconq_cluster.raft.frames import Bulletin

KEPT = 64
"""Between two readings each member sends about one."""


class Mailbox:
    """Bulletins that arrived, and who takes some."""

    def __init__(self) -> None:
        self.unread: deque[tuple[str, bytes]] = deque(maxlen=KEPT)
        """(sender, content)."""
        self.takers: dict[str, bool] = {}
        """Member -> whether its last Hello asked for bulletins. An older release would close the connection."""
        self.silent: set[str] = set()
        """Members that have sent no bulletin over their present connection."""
        self.on_arrival: Callable[[], None] = lambda: None

    def connected(self, peer: str, *, takes_bulletins: bool) -> None:
        self.takers[peer] = takes_bulletins
        self.silent.add(peer)

    def received(self, peer: str, frame: Bulletin) -> None:
        self.silent.discard(peer)
        self.unread.append((peer, frame.content))
        self.on_arrival()
