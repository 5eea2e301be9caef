"""Linearizable reads: a read sees everything that was acknowledged before it began, or it is refused (P17).

One query for the leader's confirmed commit index is outstanding at a time. It serves every read that began before it
was sent, and later reads share the next one. The query is sent again after a change of leader or connection, and when
no reply comes. A read that is not confirmed in time is refused.
"""

from collections.abc import Callable

from falconq_cluster.common.errors import FalconQError, detached
from falconq_cluster.server.broker.limits import BrokerLimits, BrokerMetrics
from falconq_cluster.server.broker.proposals.waiters import Deadlines, Pending
from falconq_cluster.server.broker.reads.freshness import IndexWait, IndexWaits
from falconq_cluster.server.clock import Alarm, Clock
from falconq_cluster.server.raft.frames import ReadIndex, ReadIndexQuery
from falconq_cluster.server.raft.ports import RaftView

NONCE_BYTES = 6
"""Queries are numbered from a random 48-bit start, so that a late reply to one from before a restart matches none."""


class Read(Pending[FalconQError | None]):
    """A wait until this node may be read. Its result is None, or the error that refuses the read."""

    __slots__ = ("_reads", "deadline_ms", "wait")

    def __init__(self, reads: LinearizableReads, deadline_ms: int, done: Callable[[FalconQError | None], None]) -> None:
        super().__init__(done)
        self._reads = reads
        self.deadline_ms = deadline_ms
        self.wait: IndexWait | None = None

    def _given_up(self) -> None:
        self._reads.forget(self)


class LinearizableReads:
    """The reads of one node."""

    def __init__(
        self,
        *,
        raft: RaftView,
        clock: Clock,
        limits: BrokerLimits,
        metrics: BrokerMetrics,
        waits: IndexWaits,
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._raft = raft
        self._clock = clock
        self._limits = limits
        self._metrics = metrics
        self._waits = waits
        self._random_bytes = random_bytes
        self._round = 0
        """Number of the last query; 0 before the first."""
        self._asking: dict[Read, None] = {}
        self._next: dict[Read, None] = {}
        self._deadlines: Deadlines[Read] = Deadlines(clock, self._expired)
        self._resend = Alarm(clock, self._retry)

    def confirm(self, deadline_ms: int, done: Callable[[FalconQError | None], None]) -> Read:
        """Calls `done(None)` once this node has applied all that was acknowledged before, or else `done(error)`.

        `done` is called once, possibly within this call. A read waits for a leader no longer than a write does. Raises:
        overloaded.
        """
        count = len(self._asking) + len(self._next)
        if count >= self._limits.index_waits_max:
            raise FalconQError("overloaded", f"{count} reads already wait for the leader; retry a little later")
        deadline_ms = min(deadline_ms, self._clock.monotonic_ms() + self._limits.no_leader_wait_ms)
        read = Read(self, deadline_ms, done)
        self._metrics.linearizable_count += 1
        if (unfit := self._raft.unfit) is not None:
            read.finish(self._limits.turned_away(unfit))
            return read
        self._deadlines.add(read, deadline_ms)
        self._next[read] = None
        self._ask()
        return read

    def query_received(self, peer: str, query: ReadIndexQuery) -> None:
        """Sends the read index to a member once a quorum has confirmed that this node leads."""

        def confirmed(index: int | None) -> None:
            if index is not None:
                self._raft.send(peer, ReadIndex(query.round, index))

        if self._raft.is_leader:
            self._raft.ask_read_index(confirmed)

    def reply_received(self, result: ReadIndex) -> None:
        """Handles a reply. Its sender needs no check, because a quorum confirmed it as the leader after the query."""
        self._confirmed(result.round, result.index)

    def leadership_changed(self) -> None:
        """Sends the query to the new leader, because the earlier one may be lost."""
        self._retry()

    def forget(self, read: Read) -> None:
        """Removes a read whose client is gone."""
        self._leave(read)
        if read.wait is not None:
            read.wait.cancel()

    def stop(self) -> None:
        self.refuse_all(lambda: FalconQError("not_ready", "this node is stopping; try another one"))

    def refuse_all(self, refusal: Callable[[], FalconQError]) -> None:
        """Refuses the reads that wait for the leader."""
        self._resend.cancel()
        self._deadlines.clear()
        reads = [*self._asking, *self._next]
        self._asking, self._next = {}, {}
        for read in reads:
            read.finish(refusal())

    def _retry(self) -> None:
        self._next = {**self._asking, **self._next}
        self._asking = {}
        self._ask()

    def _ask(self) -> None:
        if self._asking or not self._next:
            return
        self._resend.set(self._limits.resend_ms)
        leader = self._raft.leader
        if leader is None or (leader == self._raft.node_id and not self._raft.is_leader):
            return
        self._asking, self._next = self._next, {}
        self._round = 1 + (self._round or int.from_bytes(self._random_bytes(NONCE_BYTES), "big"))
        self._metrics.read_round_count += 1
        asked = self._round
        if leader == self._raft.node_id:
            self._raft.ask_read_index(lambda index: self._confirmed(asked, index))
        else:
            self._raft.send(leader, ReadIndexQuery(asked))

    def _confirmed(self, asked: int, index: int | None) -> None:
        if asked != self._round or not self._asking:
            return
        if index is None:
            # This node is no longer the leader: `leadership_changed` follows, and asks the new one.
            return
        reads, self._asking = self._asking, {}
        self._resend.cancel()
        for read in reads:
            self._wait(read, index)
        self._ask()

    def _wait(self, read: Read, index: int) -> None:
        """Waits until the index is applied here."""
        self._deadlines.remove(read, read.deadline_ms)

        def reached(is_reached: bool) -> None:  # noqa: FBT001  # `IndexWaits.wait` passes it by position.
            read.wait = None
            here = self._raft.applied_index
            text = f"this node has applied entry {here}, but not yet the committed entry {index}; try another node"
            read.finish(None if is_reached else FalconQError("index_not_reached", text))

        try:
            read.wait = self._waits.wait(index, read.deadline_ms, reached)
        except FalconQError as error:
            read.finish(detached(error))

    def _leave(self, read: Read) -> None:
        was_asking = read in self._asking
        self._asking.pop(read, None)
        self._next.pop(read, None)
        self._deadlines.remove(read, read.deadline_ms)
        if not self._asking and not self._next:
            self._resend.cancel()
        elif was_asking:
            # If no read awaits the outstanding query any more, its reply is ignored, so send the next query now.
            self._ask()

    def _expired(self, read: Read) -> None:
        self._leave(read)
        text = "no leader could confirm with a quorum that this read would be current; nothing was read"
        read.finish(self._limits.no_leader(text))
