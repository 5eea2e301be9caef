"""Raft's safety properties, checked after every event of every node.

- Each term has at most one leader.
- Entries with the same index and term are equal.
- A committed entry stays committed, and is the same on every node.
- A new leader has every entry that was committed before its term.
- Nodes that have applied the same index have written the same data.
- When an operation is acknowledged, it is durable on a majority of the disks. The simulated disks are asked, not the
  nodes.

The checks are incremental, so an event that changes nothing costs almost nothing.
"""

import zlib
from collections.abc import Callable
from typing import Protocol

from tests.sim.world.cluster import Host
from tests.sim.world.time import Violation, World


class LogProbe(Protocol):
    """The part of a node's journal that the checks read."""

    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def synced_index(self) -> int: ...
    def term_at(self, index: int) -> int | None: ...
    def entries(self, first: int, last: int) -> list[tuple[bytes, int, int]]: ...


Position = tuple[int, bool, int, int, int, int | None]
"""A node's term, whether it leads, its commit and applied index, its log's last index and that entry's term."""


class NodeProbe(Protocol):
    """The part of a node's state that the checks read after each of its events."""

    @property
    def term(self) -> int: ...
    @property
    def leads(self) -> bool: ...
    @property
    def commit_index(self) -> int: ...
    @property
    def applied_index(self) -> int: ...
    @property
    def flushed_index(self) -> int: ...
    @property
    def digest(self) -> bytes: ...
    @property
    def journal(self) -> LogProbe: ...
    def position(self) -> Position: ...


class Committed:
    """The committed log, assembled from what the nodes report as committed."""

    def __init__(self, index: int = 0, term: int = 0) -> None:
        """A restored cluster starts after `index`. Earlier entries belong to another history and are left empty."""
        self.entries: list[bytes] = [b""] * index
        self.terms: list[int] = [term] * index
        self.committed_in: list[int] = [0] * index
        """The term in which each entry was first seen committed."""

    @property
    def last_index(self) -> int:
        return len(self.entries)

    def term_at(self, index: int) -> int:
        return self.terms[index - 1]


class Invariants:
    """Checks all nodes, and raises Violation when a property is broken."""

    def __init__(self, world: World, committed: Committed, configurations: Callable[[], list[set[str]]]) -> None:
        """An acknowledged operation must be durable on a majority of one of the member sets in `configurations()`."""
        self._configurations = configurations
        self._world = world
        self._last: dict[str, Position] = {}
        self._leaders: dict[int, str] = {}
        self._entries: dict[tuple[int, int], int] = {}
        """The checksum of each entry, by index and term."""
        self._held: dict[str, int] = {}
        """For each host, the index up to which its log was seen to match the committed log."""
        self.digests: dict[int, bytes] = {}
        self.committed = committed
        self.election_count = 0
        self.acknowledged_count = 0

    def started(self, host: Host) -> None:
        """Forgets the state of the host's previous process."""
        self._last.pop(host.name, None)
        self._held.pop(host.name, None)

    def check(self, host: Host, probe: NodeProbe) -> None:
        """Compares a node with everything that has been seen so far."""
        now = probe.position()
        before = self._last.get(host.name)
        if now == before:
            return
        journal = probe.journal
        self._last[host.name] = now
        if before is None or now[4:] != before[4:]:
            self._check_log(host, journal)
        if now[1] and (before is None or now[:2] != before[:2]):
            self._check_leader(host, probe)
        if before is None or now[2] != before[2]:
            self._check_commit(host, probe, 0 if before is None else before[2])
        if before is None or now[3] != before[3]:
            self._check_applied(host, probe, 0 if before is None else before[3])
        self._check_held(host, journal)

    def _check_log(self, host: Host, journal: LogProbe) -> None:
        """Checks that the log's new entries equal those that other nodes have at the same index and term."""
        index = journal.last_index
        seen = self._entries
        first_index = journal.first_index
        fresh = []
        while index >= first_index:
            term = journal.term_at(index)
            if term is None or ((index, term) in seen and index not in fresh):
                break
            fresh.append(index)
            index -= 1
        if not fresh:
            return
        for entry, at, term in journal.entries(fresh[-1], fresh[0]):
            checksum = zlib.crc32(entry)
            known = seen.setdefault((at, term), checksum)
            is_base = at == first_index  # After a snapshot, a log has only the term of its first entry.
            if known != checksum and not is_base:
                raise Violation(f"entry {at} of term {term} on {host.name} differs from the one seen before")

    def _check_held(self, host: Host, journal: LogProbe) -> None:
        """Checks that a log is never truncated below committed entries that it had, since the leader relies on them."""
        held, committed = self._held.get(host.name, 0), self.committed
        last_index = journal.last_index
        if last_index < held:
            raise Violation(f"the log of {host.name} was truncated to {last_index}, but had the committed entry {held}")
        last = min(last_index, committed.last_index)
        while held < last and journal.term_at(held + 1) in (None, committed.terms[held]):
            held += 1
        self._held[host.name] = held

    def _check_leader(self, host: Host, probe: NodeProbe) -> None:
        term = probe.term
        known = self._leaders.get(term)
        if known is not None and known != host.name:
            raise Violation(f"term {term} has two leaders: {known} and {host.name}")
        if known is None:
            self.election_count += 1
        self._leaders[term] = host.name
        committed = self.committed
        journal = probe.journal
        index = committed.last_index
        while index >= max(1, journal.first_index) and committed.committed_in[index - 1] >= term:
            index -= 1
        if journal.last_index < index:
            raise Violation(
                f"{host.name} leads term {term} with a log up to {journal.last_index}, but {index} is committed"
            )
        while index > journal.first_index:
            if journal.term_at(index) != committed.term_at(index):
                raise Violation(
                    f"{host.name} leads term {term} with entry {index} of term {journal.term_at(index)}, "
                    f"but the committed entry has term {committed.term_at(index)}"
                )
            index -= 1

    def _check_commit(self, host: Host, probe: NodeProbe, before: int) -> None:
        committed, journal = self.committed, probe.journal
        commit_index = probe.commit_index
        if commit_index > journal.last_index:
            raise Violation(f"{host.name} has commit index {commit_index}, but its log ends at {journal.last_index}")
        durable_index = max(journal.synced_index, probe.flushed_index)
        if commit_index > durable_index:
            raise Violation(f"{host.name} has commit index {commit_index}, but has synced only {durable_index} (P2)")
        for index in range(max(before + 1, journal.first_index + 1), min(commit_index, committed.last_index) + 1):
            if journal.term_at(index) != committed.term_at(index):
                raise Violation(
                    f"{host.name} reports entry {index} of term {journal.term_at(index)} as committed, "
                    f"but it was committed with term {committed.term_at(index)}"
                )
        if commit_index <= committed.last_index:
            return
        if journal.first_index > committed.last_index + 1:
            raise Violation(
                f"{host.name} has commit index {commit_index}, but no log showed {committed.last_index + 1}"
            )
        for entry, _, term in journal.entries(committed.last_index + 1, commit_index):
            committed.entries.append(entry)
            committed.terms.append(term)
            committed.committed_in.append(probe.term)

    def _check_applied(self, host: Host, probe: NodeProbe, before: int) -> None:
        applied_index = probe.applied_index
        if applied_index < before:
            raise Violation(f"the applied index of {host.name} went back from {before} to {applied_index}")
        if applied_index > self.committed.last_index:
            raise Violation(f"{host.name} applied {applied_index}, but the commit index is {self.committed.last_index}")
        digest = probe.digest
        known = self.digests.setdefault(applied_index, digest)
        if known != digest:
            raise Violation(f"the state of {host.name} differs from another node's at entry {applied_index}")

    def acknowledged(self, hosts: dict[str, Host], marker: bytes, index: int, node: str) -> None:
        """Checks that an operation that `node` has acknowledged is committed, and synced on a majority."""
        self.acknowledged_count += 1
        holders = [name for name, host in hosts.items() if marker in host.disk.durable_markers]
        if not any(2 * len(members & set(holders)) > len(members) for members in self._configurations()):
            raise Violation(
                f"{marker.decode()} (entry {index}) is acknowledged by {node}, "
                f"but durable only on {', '.join(holders) or 'no disk'} of {len(hosts)}"
            )
        if index > self.committed.last_index:
            raise Violation(
                f"{marker.decode()} is acknowledged at {index}, but the commit index is {self.committed.last_index}"
            )
        if marker not in self.committed.entries[index - 1]:
            raise Violation(f"{marker.decode()} is acknowledged at entry {index}, which does not contain it")
