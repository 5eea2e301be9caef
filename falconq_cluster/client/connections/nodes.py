"""The nodes that a client knows, and which of them it asks next.

Rules:
- A client stays with one node while that works, since its connections are open.
- A node that failed is left alone for a while, longer after each failure. If all failed, the one whose rest ends first
  is asked: no call waits for a rest.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

REST_S = 0.25
"""After the first failure; an election takes about so long."""
REST_S_MAX = 10.0


@dataclass(slots=True, eq=False)
class Node:
    """One node's address and health."""

    url: str
    failure_count: int = 0
    rests_until: float = 0.0


class Nodes:
    """All nodes, with the one in use."""

    def __init__(self, urls: str | Sequence[str], *, now: Callable[[], float], chance: Callable[[], float]) -> None:
        """`urls` may also be one string with commas. `now` is in seconds, `chance` from 0 to 1. Raises: ValueError."""
        words = urls.split(",") if isinstance(urls, str) else urls
        found = [_whole(word.strip()) for word in words if word.strip()]
        if not found:
            raise ValueError("no node is named; give addresses such as http://localhost:8081,http://localhost:8082")
        self.all = tuple(Node(url) for url in dict.fromkeys(found))
        self.now = now
        self.chance = chance
        # Clients that start together spread over the nodes.
        self._used = self.all[int(chance() * len(self.all)) % len(self.all)]

    def choose(self, asked: Collection[Node] = ()) -> Node:
        """The node to ask, if possible none of those that were asked already."""
        now = self.now()
        if self._used.rests_until > now or self._used in asked:
            fresh = [node for node in self.all if node not in asked] or self.all
            self._used = min(fresh, key=lambda node: max(node.rests_until, now))
        return self._used

    def worked(self, node: Node) -> None:
        node.failure_count = 0
        node.rests_until = 0.0

    def failed(self, node: Node) -> None:
        """Lets the node rest, half to all of a time that doubles."""
        rest_s = min(REST_S * 2 ** min(node.failure_count, 10), REST_S_MAX)
        node.failure_count += 1
        node.rests_until = self.now() + rest_s * (1 + self.chance()) / 2


def _whole(url: str) -> str:
    """The address with its scheme and without a last slash. Raises: ValueError."""
    full = url if "://" in url else f"http://{url}"
    parts = urlsplit(full)
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError(f"{url!r} is no address of a node; one looks like http://localhost:8081")
    return full.rstrip("/")
