"""Releases of the members: when the cluster's version may rise, and who is too old for it (P18).

Rules:
- The version rises only while all members are connected and can read the next one.
- No node serves below `OLDEST_SERVED_VERSION`. So a cluster below it can't be upgraded one node at a time: a node that
  meets a member whose release can't reach that version stops, before they have exchanged any entry.
- A node that can't read the cluster's version stops, and says which release it needs.
"""

from collections.abc import Callable, Iterable

from falconq_cluster import __version__
from falconq_cluster.server.machine.versions import OLDEST_SERVED_VERSION
from falconq_cluster.server.raft.frames import Hello


class Versions:
    """What this node knows of the members' releases."""

    def __init__(self, *, node_id: str, reads: int, own: Callable[[], int]) -> None:
        """`reads` is the latest version that this node can read, `own` the one that it has applied."""
        self._node_id = node_id
        self.reads = reads
        self._own = own
        self._peers: dict[str, tuple[int, str]] = {node_id: (reads, __version__)}
        """Connected members, this node included -> latest version that they can read, release."""

    @property
    def current(self) -> int:
        """The cluster's version, as this node has applied it."""
        return self._own()

    @property
    def is_served(self) -> bool:
        """Whether this release serves clients at the current version. If not, the version must rise first."""
        return self._own() >= OLDEST_SERVED_VERSION

    def heard(self, peer: str, hello: Hello) -> None:
        self._peers[peer] = hello.reads_version, hello.release

    def lost(self, peer: str) -> None:
        self._peers.pop(peer, None)

    def release_of(self, member: str) -> str:
        """The member's release; "" if it is not connected."""
        return self._peers.get(member, (0, ""))[1]

    def missing(self, members: Iterable[str]) -> list[str]:
        """Members that keep the cluster from the next version; empty too if no connected member reads one."""
        if max(reads for reads, _ in self._peers.values()) <= self.current:
            return []
        return [member for member in members if self._peers.get(member, (0, ""))[0] <= self.current]

    def ahead(self, members: Iterable[str]) -> range:
        """The versions above the current one that all these members can read; none while one is not connected."""
        return range(self.current + 1, min(self._peers.get(member, (0, ""))[0] for member in members) + 1)

    def objection(self, version: int) -> str | None:
        """Why this node can't take part in a cluster of this version."""
        return None if version <= self.reads else too_new(self._node_id, version, self.reads)

    def objection_to(self, hello: Hello) -> str | None:
        """Why this node must not run beside this peer."""
        return self.objection(hello.cluster_version) or (None if self.is_served else too_old(hello))

    def refusal(self, hello: Hello) -> str | None:
        """Why a peer can't take part."""
        if hello.reads_version >= self.current:
            return None
        return (
            f"the cluster is at version {self.current}, and release {hello.release} on {hello.node} reads up to "
            f"{hello.reads_version}: install release {__version__} there"
        )


def too_old(hello: Hello) -> str | None:
    """Returns the remedy if a cluster can't be upgraded one node at a time from this peer's release, or else None."""
    if hello.reads_version >= OLDEST_SERVED_VERSION:
        return None
    release = f"release {hello.release}" if hello.release else "an unreleased build"
    return (
        f"{hello.node} runs {release}, from which there is no rolling upgrade: stop all nodes of all shards, then "
        f"start them all with release {__version__}. Until then, the old release can still start on this node's data"
    )


def too_new(node: str, version: int, reads: int) -> str:
    """What to do with a node whose release can't read a cluster of this version."""
    return (
        f"the cluster is at version {version}, and release {__version__} on {node} reads up to {reads}: "
        f"install the release that the other nodes run"
    )
