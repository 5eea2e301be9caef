"""Keeps the human-readable reasons, called obstacles, why other members can't connect.

Rules:
- Only settings and data that people must change are obstacles; a member that is merely down is none.
- A reason lasts until the member connects, or the obstacle is known to be gone.
"""

from collections.abc import Callable

from falconq_cluster.server.raft.ports import REFUSED_BY_PEER

RIVAL_MS = 5000
"""How long a second process with a member's name is reported after its last attempt. It retries about once a second."""


class Obstacles:
    """What keeps members away, as far as this node was told."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._refusals: dict[str, str] = {}
        self._rivals: dict[str, tuple[int, str]] = {}
        """For each member, when a second process with its name was last seen, and the message that reports it."""

    def refused(self, member: str, reason: str) -> None:
        """Records why a reachable member could not be connected. An empty reason clears the obstacle."""
        if reason:
            self._refusals[member] = reason
        else:
            self._refusals.pop(member, None)

    def met_rival(self, member: str, disk_ids: tuple[str, str]) -> None:
        """Two processes with these disks say that they are this member."""
        one, other = sorted(disk_ids)
        text = f"two processes say that they are {member}, with the disks {one} and {other}: stop one, or rename it"
        if one == other:
            text = f"two processes run as {member} with copies of one disk, {one}: stop the one that should not run"
        self._rivals[member] = self._now_ms(), text

    def are_known_of(self, member: str) -> bool:
        """Whether there is a reason why this member is not connected."""
        return member in self._refusals

    def sentences(self) -> list[str]:
        """All present reasons, by member."""
        now = self._now_ms()
        rivals = [text for _, (met_ms, text) in sorted(self._rivals.items()) if now - met_ms <= RIVAL_MS]
        return [_sentence(member, reason) for member, reason in sorted(self._refusals.items())] + rivals


def _sentence(member: str, reason: str) -> str:
    theirs = reason.removeprefix(REFUSED_BY_PEER)
    what = "can't connect" if theirs == reason else "refuses this node"
    return f"{member} {what}: {theirs}"
