"""Buffers bulletins, the gossip messages that members exchange outside the Raft log.

Rules:
- Bulletins are only stored here, and are read outside the driver's steps, so a bad one can't stop consensus.
- Bulletins may be lost: when the buffer is full, the oldest one is dropped.
"""

from collections import deque
from collections.abc import Callable

from falconq_cluster.server.raft.frames import Bulletin

KEPT = 64
"""How many unread bulletins are kept. Each member sends about one between two reads of the mailbox."""


class Mailbox:
    """Holds the unread bulletins, and tracks which members get bulletins."""

    def __init__(self) -> None:
        self.unread: deque[tuple[str, bytes]] = deque(maxlen=KEPT)
        """(sender, content)."""
        self.peers: set[str] = set()
        """The members that have ever connected."""
        self.silent: set[str] = set()
        """Members that have sent no bulletin over their present connection."""
        self.on_arrival: Callable[[], None] = lambda: None

    def connected(self, peer: str) -> None:
        self.peers.add(peer)
        self.silent.add(peer)

    def received(self, peer: str, frame: Bulletin) -> None:
        self.silent.discard(peer)
        self.unread.append((peer, frame.content))
        self.on_arrival()
