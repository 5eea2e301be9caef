"""PySyncObj, reduced to its Raft algorithm: this project does the storage, network, timers and applying.

Rules:
- Every private name that is used is in PRIVATE_NAMES, and a contract test fails when a release changes one.
- The library never campaigns, applies, compacts or loads a snapshot by itself.
- Nothing is applied beyond the synced log (P2).
"""

import zlib
from collections.abc import Callable
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pysyncobj.syncobj
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from falconq_cluster.server.raft.aliases import alias, writable_alias

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from falconq_cluster.server.raft.journal.journal import Entry, Journal

NO_OP = b"\x01"
"""The library's no-op entry, appended by each new leader."""
APPEND_BYTES_MAX = 16 * 1024 * 1024
"""The library splits larger entries with an off-by-one error (L4); commands stay below 4 MiB."""
NEVER_S = 1e8
"""Keeps the library's own election timer from firing (L2): `elections/` decides when to campaign."""

PRIVATE_NAMES = (
    "_SyncObj__applyLogEntries",
    "_SyncObj__getCurrentLogIndex",
    "_SyncObj__getCurrentLogTerm",
    "_SyncObj__getEntries",
    "_SyncObj__getPrevLogIndexTerm",
    "_SyncObj__lastResponseTime",
    "_SyncObj__noopIDx",
    "_SyncObj__otherNodes",
    "_SyncObj__onMessageReceived",
    "_SyncObj__onNodeConnected",
    "_SyncObj__onNodeDisconnected",
    "_SyncObj__raftCommitIndex",
    "_SyncObj__raftCurrentTerm",
    "_SyncObj__raftElectionDeadline",
    "_SyncObj__raftLastApplied",
    "_SyncObj__raftLeader",
    "_SyncObj__raftMatchIndex",
    "_SyncObj__raftNextIndex",
    "_SyncObj__raftState",
    "_SyncObj__readonlyNodes",
    "_SyncObj__sendAppendEntries",
    "_SyncObj__serializer",
    "_SyncObj__setCurrentTerm",
    "_SyncObj__setState",
    "_SyncObj__tryLogCompaction",
)
FOLLOWER, CANDIDATE, LEADER = 0, 1, 2
Message = dict[str, Any]


class Member(Node):
    """A member by name. Its hash is the same in every process, because the library iterates over sets of members."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.name = name
        self._hash = zlib.crc32(name.encode())

    def __hash__(self) -> int:
        return self._hash


class _NoPoller:
    def poll(self, timeout: float) -> None:
        """Nothing to do: the library has no sockets."""


class _SnapshotTrigger:
    """Supplies a marker in place of a snapshot; `Replication` turns it into an offer (L3)."""

    def getTransmissionData(self, _node: Node) -> tuple[bytes, bool, bool]:  # noqa: N802  # the library's name
        return b"", True, False

    def cancelTransmisstion(self, node: Node) -> None:  # noqa: N802  # the library's name
        """Nothing to do: the library runs no transfers."""


class _Outlet(Transport):
    """Passes every message of the library to `send`."""

    ready = True

    def __init__(self, send: Callable[[str, Message], None]) -> None:
        super().__init__(None, None, [])
        self._send = send

    def send(self, node: Member, message: Message) -> None:
        self._send(node.name, message)


class RaftLibrary(SyncObj):
    """The Raft algorithm over `Journal`; driven by calls, with all output through `send`."""

    _SyncObj__raftCommitIndex: int
    _SyncObj__raftElectionDeadline: float
    _SyncObj__raftLastApplied: int
    _SyncObj__raftState: int
    _SyncObj__otherNodes: set[Member]

    term: int = alias("_SyncObj__raftCurrentTerm")
    commit_index: int = writable_alias("_SyncObj__raftCommitIndex")
    last_applied: int = writable_alias("_SyncObj__raftLastApplied")
    leads = False

    def __init__(
        self,
        *,
        node_id: str,
        others: list[str],
        journal: Journal,
        applied_index: int,
        heartbeat_ms: int,
        fallback_ms: int,
        frame_bytes: int,
        send: Callable[[str, Message], None],
    ) -> None:
        self._journal = journal
        self._frame_bytes = frame_bytes
        self._members = {name: Member(name) for name in others}
        conf = SyncObjConf(
            autoTick=False,
            dynamicMembershipChange=False,
            raftMinTimeout=NEVER_S,
            raftMaxTimeout=NEVER_S * 10,
            connectionTimeout=NEVER_S * 10,
            appendEntriesPeriod=heartbeat_ms / 1000,
            leaderFallbackTimeout=fallback_ms / 1000,
            appendEntriesBatchSizeBytes=APPEND_BYTES_MAX,
            commandsWaitLeader=False,
        )
        with _replaced_parts(journal):
            super().__init__(
                Member(node_id), [self._members[name] for name in sorted(others)], conf, transport=_Outlet(send)
            )
        self._SyncObj__serializer = _SnapshotTrigger()
        self._SyncObj__raftLastApplied = applied_index
        self._SyncObj__raftCommitIndex = min(applied_index, journal.last_index)

    # Overrides that stop the library from acting by itself.

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802  # the driver applies (S14, S15)
        self._SyncObj__raftCommitIndex = min(self._SyncObj__raftCommitIndex, self._journal.synced_index)
        return False

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802  # the journal is cut by the replica (S4 to S6)
        return

    def _checkCommandsToApply(self) -> None:  # noqa: N802  # commands enter the journal at the driver's step
        return

    def _SyncObj__setState(self, newState: int) -> None:  # noqa: N802, N803  # every change of the role passes here
        self.leads = newState == LEADER
        super()._SyncObj__setState(newState)

    # These overrides read only the commands that are needed. The library's versions read the first entry on each call.

    def _SyncObj__getCurrentLogIndex(self) -> int:  # noqa: N802  # the library's name
        return self._journal.last_index

    def _SyncObj__getCurrentLogTerm(self) -> int:  # noqa: N802  # the library's name
        return self._journal.last_term

    def _SyncObj__getPrevLogIndexTerm(self, nextNodeIndex: int) -> tuple[int | None, int | None]:  # noqa: N802, N803  # the library's name
        index = nextNodeIndex - 1
        term = self._journal.term_at(index)
        return (None, None) if term is None else (index, term)

    def _SyncObj__getEntries(  # noqa: N802  # the library's name
        self,
        fromIDx: int | None,  # noqa: N803  # the library's name
        count: int | None = None,
        maxSizeBytes: int | None = None,  # noqa: N803  # the library's name
    ) -> list[Entry]:
        """Read only the entries that fit, so that a peer far behind costs no more than the entries sent to it."""
        journal = self._journal
        if fromIDx is None or fromIDx < journal.first_index:
            return []
        last = journal.last_index if count is None else fromIDx + count - 1
        return journal.entries(fromIDx, last, bytes_max=maxSizeBytes and min(maxSizeBytes, self._frame_bytes))

    # Input.

    def tick(self) -> None:
        """Let the library campaign if requested, advance the commit index, and as leader check its quorum."""
        self.doTick(0)
        if self.is_about_to_campaign:
            # A campaign was requested, but no peer is connected. The next connection must not start it: its pre-vote
            # is outdated by then.
            self._SyncObj__raftElectionDeadline = pysyncobj.syncobj.monotonicTime() + NEVER_S

    def deliver(self, peer: str, message: Message) -> None:
        """Pass the library a message that the guards have checked.

        Meanwhile it adds a leader's entries to the journal, and answers through `Replication.library_replies`.
        """
        self._SyncObj__onMessageReceived(self._member(peer), message)

    def set_members(self, voters: Collection[str], learners: Collection[str]) -> None:
        """Count only these voters beside this node, from now on, and send entries to the learners as well."""
        others, listeners = ({self._member(name) for name in sorted(names)} for names in (voters, learners))
        for member in sorted(others | listeners, key=str):
            self._SyncObj__raftNextIndex.setdefault(member, self._journal.last_index + 1)
            self._SyncObj__raftMatchIndex.setdefault(member, 0)
            if member not in self._SyncObj__otherNodes:
                # A new voter has just answered as a learner. Mark it as alive, so that the quorum check counts it at
                # once.
                self._SyncObj__lastResponseTime[member] = pysyncobj.syncobj.monotonicTime()
        self._SyncObj__otherNodes, self._SyncObj__readonlyNodes = others, listeners

    def _member(self, name: str) -> Member:
        return self._members.get(name) or self._members.setdefault(name, Member(name))

    def connect(self, peer: str) -> None:
        """Start sending log entries to the peer."""
        self._SyncObj__onNodeConnected(self._member(peer))

    def disconnect(self, peer: str) -> None:
        """Stop sending log entries to the peer."""
        self._SyncObj__onNodeDisconnected(self._member(peer))

    def send_entries(self) -> None:
        """Send new entries and the commit index to every connected peer."""
        self._SyncObj__sendAppendEntries()

    def campaign(self) -> None:
        """Become a candidate at the next tick."""
        self._SyncObj__raftElectionDeadline = 0

    def step_down(self) -> None:
        """Become a follower without a leader."""
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None

    def adopt_term(self, term: int) -> None:
        """Move to a higher term, without a vote or a leader."""
        self._SyncObj__setCurrentTerm(term, None)
        self.step_down()

    def follow(self, leader: str) -> None:
        """Follow a leader of the current term that was heard through a frame other than AppendEntries."""
        self.__dict__["_SyncObj__raftLeader"] = self._member(leader)
        self._SyncObj__setState(FOLLOWER)

    def restart_at(self, index: int) -> None:
        """Continue from a snapshot that has applied `index`; the journal starts at or holds that entry."""
        self._SyncObj__raftLastApplied = index
        self.commit_index = max(self.commit_index, index)

    # State.

    @property
    def is_candidate(self) -> bool:
        return self._SyncObj__raftState == CANDIDATE

    @property
    def is_about_to_campaign(self) -> bool:
        """Whether `campaign` was called and the next tick has not run yet."""
        return self._SyncObj__raftElectionDeadline == 0

    @property
    def leader(self) -> str | None:
        leader: Member | None = self._SyncObj__raftLeader
        return None if leader is None else leader.name

    @property
    def no_op_index(self) -> int:
        """Index of the no-op of the last term that this node led; 0 when it never led."""
        return int(self._SyncObj__noopIDx or 0)

    def next_index(self, peer: str) -> int:
        """The next entry that would be sent to the peer."""
        return int(self._SyncObj__raftNextIndex.get(self._member(peer), 0))

    def set_next_index(self, peer: str, index: int) -> None:
        """Send from `index` on."""
        self._SyncObj__raftNextIndex[self._member(peer)] = index

    def match_index(self, peer: str) -> int:
        """The last entry that the peer is known to hold and that counts for commits."""
        return int(self._SyncObj__raftMatchIndex.get(self._member(peer), 0))

    def forget_match(self, peer: str) -> None:
        """Exclude the peer's entries from commits, and the peer from the leader's quorum."""
        self._SyncObj__raftMatchIndex[self._member(peer)] = 0
        self._SyncObj__lastResponseTime[self._member(peer)] = -NEVER_S

    def mark_alive(self, peer: str) -> None:
        """The peer answered just now: it counts for the leader's quorum."""
        self._SyncObj__lastResponseTime[self._member(peer)] = pysyncobj.syncobj.monotonicTime()


@contextmanager
def _replaced_parts(journal: Journal) -> Iterator[None]:
    """Make the library's factories return the project's parts, during construction only."""
    module = pysyncobj.syncobj
    saved = module.createJournal, module.createPoller
    module.createJournal = lambda _file: journal
    module.createPoller = lambda _kind: _NoPoller()
    try:
        yield
    finally:
        module.createJournal, module.createPoller = saved
