"""Turns polls into operations. Polls of one consumer that each ask for a single message share one operation.

Workers that take one message at a time would otherwise cost every node an operation for each message. The first such
poll proposes a pull. While that pull waits for a command, further polls join it by adding the nonces for their leases,
and the operation becomes a `LeaseEach`. The messages are read together, and handed to the polls in the order in which
they joined.
"""

from collections.abc import Callable, Hashable, Sequence
from functools import partial

from falconq_cluster.server.broker.delivery.polls import Poll
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.proposals.batching import cursors_max
from falconq_cluster.server.broker.proposals.waiters import ProposalResult, Waiter
from falconq_cluster.server.machine.commands.deliver import (
    LEASE_BYTES,
    LeaseEach,
    LeasePull,
    WorkerEach,
    WorkerPull,
    creates_consumer,
)
from falconq_cluster.server.machine.room.rule import NEW_WORK, Claim

POLLS_MAX = 128
"""At most this many polls share an operation, so that their workers' acknowledgements fit into the same command."""


class _PlannedPull:
    """A proposed operation and the polls that it serves."""

    __slots__ = ("key", "message_bytes", "nonces", "polls", "waiter")
    waiter: Waiter

    def __init__(self, key: Hashable | None, first: Poll, message_bytes: int) -> None:
        self.key = key
        self.message_bytes = message_bytes
        """The average size of the topic's messages, from which the bytes that the polls will read are estimated."""
        self.polls = [first]
        self.nonces = [first.nonce]
        """The nonce of each poll. A `LeaseEach` shares this list object, so a change here changes the operation."""


class PullPlanner:
    """Proposes the pulls of one node."""

    def __init__(self, engine: BrokerEngine, done: Callable[[Sequence[Poll], ProposalResult], None]) -> None:
        """`done` is called with the polls and the result of each operation, unless all its polls were withdrawn."""
        self._engine = engine
        self._done = done
        self._planned: dict[Poll, _PlannedPull] = {}
        self._latest: dict[Hashable, _PlannedPull] = {}
        """The last pull that was proposed for each `Poll.sharing_key`, until it ends."""

    def companion_of(self, poll: Poll) -> Poll | None:
        """Returns a poll whose operation this one could join now, if there is one."""
        planned = self._joinable(poll.sharing_key(), poll)
        return None if planned is None else planned.polls[0]

    def plan(self, poll: Poll) -> None:
        """Adds the poll to an operation that it can share, or else proposes a new one. Raises: FalconQError."""
        key = poll.sharing_key()
        planned = self._joinable(key, poll)
        if planned is None:
            planned = self._propose(key, poll)
        else:
            if not isinstance(planned.waiter.operation, LeaseEach):
                self._widen(planned)
            planned.polls.append(poll)
            planned.nonces.append(poll.nonce)
            planned.waiter.read_bytes += planned.message_bytes
            # Move the shared pull to the end of the queue, so that it follows the acknowledgement that this worker may
            # just have sent.
            self._engine.join(planned.waiter, LEASE_BYTES, goes_last=True)
        self._planned[poll] = planned

    def withdraw(self, poll: Poll) -> Sequence[Poll]:
        """Takes a cancelled poll out of its operation, if possible. Returns the polls that will get no result."""
        planned = self._planned.get(poll)
        if planned is None:
            return ()
        if all(each.done is None for each in planned.polls):
            planned.waiter.cancel()
            return self._end(planned) if planned.waiter.is_over else ()
        if not self._engine.proposer.is_waiting(planned.waiter):
            return ()
        index = planned.polls.index(poll)
        del planned.polls[index], planned.nonces[index], self._planned[poll]
        return (poll,)

    def _joinable(self, key: Hashable | None, poll: Poll) -> _PlannedPull | None:
        planned = self._latest.get(key)
        if planned is None or len(planned.polls) >= POLLS_MAX:
            return None
        if planned.waiter.read_bytes + planned.message_bytes > self._engine.limits.pull_bytes_max:
            return None
        return planned if self._engine.proposer.may_join(planned.waiter, poll.request.deadline_ms) else None

    def _propose(self, key: Hashable | None, poll: Poll) -> _PlannedPull:
        views = self._engine.views()
        topic = views.state.topics.get(poll.request.topic)
        planned = _PlannedPull(key, poll, 0 if topic is None else topic.retained_bytes // (topic.retained_count or 1))
        waits = self._engine.room_waits
        is_awaited = waits.known and waits.is_relieved_by(poll.request.topic)
        planned.waiter = self._engine.submit(
            poll.operation(),
            deadline_ms=poll.request.deadline_ms,
            done=partial(self._applied, planned),
            claim=Claim(self._engine.limits.reserve_percent) if is_awaited else NEW_WORK,
        )
        planned.waiter.read_bytes = min(poll.request.count * planned.message_bytes, poll.bytes_max)
        if key is not None:
            self._latest[key] = planned
        return planned

    def _widen(self, planned: _PlannedPull) -> None:
        """Replaces the first poll's pull with an operation for several."""
        waiter, pull = planned.waiter, planned.waiter.operation
        assert isinstance(pull, LeasePull)
        may_create = creates_consumer(pull)
        waiter.operation = each = (WorkerEach if isinstance(pull, WorkerPull) else LeaseEach)(
            pull.not_after_ms, pull.topic, pull.consumer, pull.lease_ms, pull.level_min, may_create, planned.nonces
        )
        waiter.partitions = cursors_max(each.as_pull(POLLS_MAX), self._engine.views().state.topics.get(pull.topic))

    def _applied(self, planned: _PlannedPull, result: ProposalResult) -> None:
        self._done(self._end(planned), result)

    def _end(self, planned: _PlannedPull) -> list[Poll]:
        if self._latest.get(planned.key) is planned:
            del self._latest[planned.key]
        for poll in planned.polls:
            del self._planned[poll]
        return planned.polls
