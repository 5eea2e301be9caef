"""Lets a request wait until this node has applied a given log index, or everything that the leader has committed.

One query to the leader is outstanding at a time. It serves every request that arrived before it was sent, and later
requests share the next one. The reply does not prove that its sender still leads; linearizable.py does that (P17).
Every wait has a deadline, and a node that can't serve does not wait.
"""

import heapq
from collections.abc import Callable
from functools import partial

from falconq_cluster.common.errors import FalconQError, detached
from falconq_cluster.server.broker.limits import BrokerLimits, BrokerMetrics
from falconq_cluster.server.broker.proposals.waiters import Deadlines, Pending
from falconq_cluster.server.clock import Alarm, Clock
from falconq_cluster.server.raft.frames import FreshIndex, FreshIndexQuery
from falconq_cluster.server.raft.ports import RaftView

RESEND_MS = 250
"""A query for the commit index is sent again after this time, because a leader that is not ready yet drops it."""


class IndexWait(Pending[bool]):
    """A wait until this node has applied an index. Its result says whether that happened in time."""

    __slots__ = ("_waits", "deadline_ms", "index")

    def __init__(self, waits: IndexWaits, index: int, deadline_ms: int, done: Callable[[bool], None]) -> None:
        super().__init__(done)
        self._waits = waits
        self.index = index
        self.deadline_ms = deadline_ms

    def _given_up(self) -> None:
        self._waits.forget(self)


class IndexWaits:
    """All waits for an index, lowest index first."""

    def __init__(self, *, raft: RaftView, clock: Clock, limits: BrokerLimits) -> None:
        self._raft = raft
        self._limits = limits
        self._waiting: list[tuple[int, int, IndexWait]] = []
        self._count = 0
        self._live = 0
        self._deadlines: Deadlines[IndexWait] = Deadlines(clock, self._expired)

    def wait(self, index: int, deadline_ms: int, done: Callable[[bool], None]) -> IndexWait | None:
        """Calls `done(True)` once the index is applied, `done(False)` at the deadline.

        Returns None if there is nothing to wait for; `done` was called then. Raises: overloaded.
        """
        if index <= self._raft.applied_index or self._raft.unfit is not None:
            done(index <= self._raft.applied_index)
            return None
        if self._live >= self._limits.index_waits_max:
            raise FalconQError("overloaded", f"{self._live} requests already wait for an index; retry a little later")
        wait = IndexWait(self, index, deadline_ms, done)
        self._count += 1
        self._live += 1
        heapq.heappush(self._waiting, (index, self._count, wait))
        self._deadlines.add(wait, deadline_ms)
        return wait

    def applied(self, index: int) -> None:
        """Ends the waits for this index and lower ones."""
        while self._waiting and self._waiting[0][0] <= index:
            wait = heapq.heappop(self._waiting)[2]
            if wait.done is not None:
                self._live -= 1
                self._deadlines.remove(wait, wait.deadline_ms)
                wait.finish(True)

    def forget(self, wait: IndexWait) -> None:
        self._deadlines.remove(wait, wait.deadline_ms)
        self._gone()

    def stop(self) -> None:
        """Ends all waits, unsuccessfully."""
        waiting, self._waiting = self._waiting, []
        self._deadlines.clear()
        self._live = 0
        for _, _, wait in waiting:
            wait.finish(False)

    def _expired(self, wait: IndexWait) -> None:
        wait.finish(False)
        self._gone()

    def _gone(self) -> None:
        self._live -= 1
        if len(self._waiting) > 2 * self._live + 16:
            # Cancelled waits for an index that never comes must not accumulate.
            self._waiting = [entry for entry in self._waiting if entry[2].done is not None]
            heapq.heapify(self._waiting)


Confirmed = Callable[[FalconQError | None], None]
"""It gets None once this node is current, and otherwise the error with which the request must end."""


class Freshness:
    """Asks the leader for its commit index, once for all concurrent requests."""

    def __init__(
        self, *, raft: RaftView, clock: Clock, limits: BrokerLimits, metrics: BrokerMetrics, waits: IndexWaits
    ) -> None:
        self._raft = raft
        self._clock = clock
        self._limits = limits
        self._metrics = metrics
        self._waits = waits
        self._round = 0
        self._asking: list[tuple[int, Confirmed]] = []
        self._next: list[tuple[int, Confirmed]] = []
        self._resend = Alarm(clock, self._ask_again)

    def confirm(self, done: Confirmed) -> None:
        """Calls `done` once this node has applied all that is committed now.

        A request must do this before it reports that something does not exist. It waits as long as a write would wait
        for a leader, because giving up means an error for the client.
        """
        self._begin(max(self._limits.fresh_wait_ms, self._limits.no_leader_wait_ms), done)

    def try_briefly(self, done: Confirmed) -> None:
        """Works like `confirm` but waits only `fresh_wait_ms`, for a request that can also use a stale state."""
        self._begin(self._limits.fresh_wait_ms, done)

    def _begin(self, wait_ms: int, done: Confirmed) -> None:
        if self._raft.unfit is not None:
            # Call back later, so that a caller that retries at once can't block the loop.
            self._clock.call_later(0, partial(done, self._refusal()))
            return
        self._next.append((self._clock.monotonic_ms() + wait_ms, done))
        self._ask()

    def query_received(self, peer: str, query: FreshIndexQuery) -> None:
        """Sends the commit index to a member, if this node leads."""
        if self._raft.is_leader:
            self._raft.send(peer, FreshIndex(query.round, self._raft.term, self._raft.commit_index))

    def reply_received(self, peer: str, result: FreshIndex) -> None:
        """Handles the leader's reply."""
        if result.round != self._round or not self._asking or peer != self._raft.leader:
            return
        asking, self._asking = self._asking, []
        self._resend.cancel()
        for give_up_ms, done in asking:
            self._wait(result.index, give_up_ms, done)
        self._ask()

    def leadership_changed(self) -> None:
        """Sends the query to the new leader, because the earlier one may be lost."""
        if self._asking:
            self._next = self._asking + self._next
            self._asking = []
            self._resend.cancel()
        self._ask()

    def stop(self) -> None:
        """Stops asking, and refuses the waiting requests."""
        self._resend.cancel()
        waiting = self._asking + self._next
        self._asking, self._next = [], []
        for _, done in waiting:
            done(self._refusal())

    def _ask(self) -> None:
        if self._asking or not self._next:
            return
        if self._raft.is_leader:
            here, self._next = self._next, []
            for give_up_ms, done in here:
                self._wait(self._raft.commit_index, give_up_ms, done)
            return
        self._asking, self._next = self._next, []
        self._round += 1
        self._metrics.fresh_round_count += 1
        self._send_query()

    def _send_query(self) -> None:
        self._resend.set(min(max(self._limits.fresh_wait_ms, 1), RESEND_MS))
        leader = self._raft.leader
        if leader is not None and leader != self._raft.node_id:
            self._raft.send(leader, FreshIndexQuery(self._round))

    def _ask_again(self) -> None:
        """Refuses the requests that are past their deadline, and sends the query again for the others.

        The query keeps its number (`_round`), so a slow reply to the earlier copy still counts.
        """
        now_ms = self._clock.monotonic_ms()
        over = [done for give_up_ms, done in (*self._asking, *self._next) if give_up_ms <= now_ms]
        self._asking = [entry for entry in self._asking if entry[0] > now_ms]
        self._next = [entry for entry in self._next if entry[0] > now_ms]
        if self._asking:
            self._send_query()
        else:
            self._ask()
        for done in over:
            done(self._refusal())

    def _wait(self, index: int, give_up_ms: int, done: Confirmed) -> None:
        if index <= self._raft.applied_index:
            done(None)
            return
        try:
            self._waits.wait(index, give_up_ms, lambda is_reached: done(None if is_reached else self._refusal()))
        except FalconQError as error:
            done(detached(error))

    def _refusal(self) -> FalconQError:
        if (unfit := self._raft.unfit) is not None:
            return self._limits.turned_away(unfit)
        return FalconQError("not_ready", "no leader has confirmed that this node is up to date; try another node")
