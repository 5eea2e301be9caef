"""Pulls and long polls: when a request for messages is proposed, waits and is woken (P13, P19).

Rules:
- A pull is proposed only if this node's store has something to deliver, the consumer is new or nearly idle for too
  long, or the poll also acknowledges or repeats an attempt.
- A poll that finds nothing refreshes this node's state, then waits, then is answered empty.
- Of a consumer's waiting polls, only as many are proposed as there are batches: a thousand polls must not become a
  thousand log entries.
- Outstanding pulls may read a bounded number of messages, since each reads in the loop iteration that applies it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable, Sequence
from itertools import islice
from typing import Any

import falconq_cluster.machine.events as e
from falconq_cluster.broker.api.messages import ConsumedBatch, ConsumeRequest, Deliveries, PullRequest
from falconq_cluster.broker.delivery.poll_counts import PollCounts
from falconq_cluster.broker.delivery.polls import ConsumePoll, ConsumerName, LeasePoll, Poll, Watch
from falconq_cluster.broker.proposals.pipeline import Proposals
from falconq_cluster.broker.proposals.waiters import Deadlines, Outcome
from falconq_cluster.broker.reads.freshness import unconfirmed
from falconq_cluster.clock import Timer
from falconq_cluster.errors import FalconQError
from falconq_cluster.machine.commands.base import Refused
from falconq_cluster.machine.commands.codec import Result

AnyPoll = Poll[Any]
HEARD: frozenset[type[e.Event]] = frozenset(
    (e.ConsumerUnlinked, e.InFlightChanged, e.LevelGrew, e.StreamReplaced, e.TopicChanged, e.TopicDeleted)
)
"""Events for waiting polls."""
WAKES_MAX = 200
"""Consumers woken in one loop iteration: one publish may wake thousands of them."""
READ_COUNT_MAX = 2_000
"""Messages that outstanding large pulls may read, all in one loop iteration: about 10 ms. A leased message counts as
three, because its lease is written too."""
SMALL_COUNT = 16
"""Pulls of at most this many messages are never held back."""
RETURN_MS_MIN, RETURN_MS_MAX = 10, 1_000
"""Bounds of the wait until a redelivery is due: this node's log time may be a little ahead, or unknown."""


class Dispatcher:
    """All polls of one node.

    A redelivery that becomes due by time alone wakes one poll; the log then decides what is delivered.
    """

    def __init__(self, proposals: Proposals) -> None:
        self._proposals = proposals
        self._waiting: dict[ConsumerName, dict[Hashable, OrderedDict[AnyPoll, None]]] = {}
        self._by_topic: dict[str, dict[ConsumerName, None]] = {}
        self._under_way: dict[ConsumerName, list[AnyPoll]] = {}
        self._deadlines: Deadlines[AnyPoll] = Deadlines(proposals.clock, self._answer_empty)
        self._returns: Deadlines[ConsumerName] = Deadlines(proposals.clock, self._returned)
        self._held_back: dict[AnyPoll, None] = {}
        """Large pulls that wait until others are answered, in order."""
        self._held_deadlines: Deadlines[AnyPoll] = Deadlines(proposals.clock, self._held_too_long)
        self._read_count = 0
        """Messages that outstanding large pulls may read."""
        self._to_wake: dict[ConsumerName, None] = {}
        self._wake_timer: Timer | None = None
        self._return_ms: dict[ConsumerName, int] = {}
        """By consumer with waiting polls: when to check for its next redelivery, in monotonic time."""
        self._is_ending = False
        self.counts = PollCounts(proposals.limits)

    def consume(self, request: ConsumeRequest, done: Callable[[ConsumedBatch | FalconQError], None]) -> ConsumePoll:
        """Starts a consume; `done` is called once with the batch, which may be empty, or an error."""
        poll = ConsumePoll(self, self._proposals, request, done)
        self.begin(poll)
        return poll

    def lease(self, request: PullRequest, done: Callable[[Deliveries | FalconQError], None]) -> LeasePoll:
        """Starts a lease pull; `done` is called once with the deliveries, which may be none, or an error."""
        poll = LeasePoll(self, self._proposals, request, done)
        self.begin(poll)
        return poll

    def end_waits(self) -> None:
        """Answers every waiting poll empty, and lets none wait from now on: the node stops."""
        self._is_ending = True
        for consumer in list(self._waiting):
            for poll in self._polls_of(consumer):
                self._answer_empty(poll)

    def cancelled(self, poll: AnyPoll) -> None:
        """Removes the poll; a pull without a sequence is withdrawn, so that no cursor moves for an absent client."""
        self._leave(poll)
        if poll in self._held_back:
            self._release(poll)
            poll.weight = 0
            self._pull_is_over(poll)
        elif poll.waiter is not None:
            poll.waiter.cancel()
            if poll.waiter.is_over:
                self._pull_is_over(poll)

    def begin(self, poll: AnyPoll, *, is_sure: bool = True) -> None:
        """Proposes the poll if there is something to deliver; else refreshes this node's state, then waits."""
        if poll.done is None:
            return
        views = self._proposals.views()
        try:
            poll.judge(views)
        except FalconQError as error:
            if not poll.is_fresh:
                self._make_fresh(poll)
            elif error.code.code == "topic_not_found" and poll.may_precede_topic and self._proposals.limits.auto_create:
                poll.awaits_topic = True  # A worker may come before the first message, which creates the topic.
                self._wait(poll, is_first=False)
            else:
                poll.finish(error if is_sure else unconfirmed(error))
            return
        elapsed_ms = self._proposals.raft.elapsed_ms()
        is_new = not views.consumer_exists(*poll.consumer)
        # Waiting for messages is use: the log has to know, or the consumer would be deleted as idle.
        must_show_use = not poll.is_fresh and views.consumers.is_to_be_used(*poll.consumer, elapsed_ms)
        if poll.is_at_once or is_new or must_show_use or poll.available_count(views, elapsed_ms):
            self._propose(poll)
        elif poll.is_fresh:
            self._wait(poll, is_first=False)
        else:
            self._make_fresh(poll)

    def _make_fresh(self, poll: AnyPoll) -> None:
        poll.is_fresh = True
        self._proposals.freshness.when_fresh(lambda is_sure: self.begin(poll, is_sure=is_sure))

    # Waiting.

    def _polls_of(self, consumer: ConsumerName) -> list[AnyPoll]:
        return [poll for queue in self._waiting.get(consumer, {}).values() for poll in queue]

    def _topic_is_there(self, topic: str) -> None:
        """Proposes one pull for each consumer that waited for the topic: it creates the consumer."""
        views = self._proposals.views()
        if views.topic(topic) is None:
            return
        for consumer in list(self._by_topic.get(topic, ())):
            polls = [poll for poll in self._polls_of(consumer) if poll.awaits_topic]
            for poll in polls:
                poll.awaits_topic = False
                try:
                    poll.judge(views)
                except FalconQError as error:
                    self._leave(poll)
                    poll.finish(error)
            first = next((poll for poll in polls if poll.done is not None), None)
            if first is not None:
                self._leave(first)
                self._propose(first)

    def _wait(self, poll: AnyPoll, *, is_first: bool) -> None:
        """Queues the poll, in front of the others if it was already proposed and got nothing."""
        is_over = poll.until_ms <= self._proposals.clock.monotonic_ms()
        if is_over or self._is_ending or not self._proposals.is_running:
            self._answer(poll, None, self._proposals.raft.applied_index)
            return
        if (refusal := self.counts.add(poll.consumer[0], poll.share)) is not None:
            poll.finish(refusal)
            return
        if not self._by_topic:
            self._proposals.listen(self._applied, HEARD)
        queue = self._waiting.setdefault(poll.consumer, {}).setdefault(poll.place, OrderedDict())
        queue[poll] = None
        if is_first:
            queue.move_to_end(poll, last=False)
        self._by_topic.setdefault(poll.consumer[0], {})[poll.consumer] = None
        self._deadlines.add(poll, poll.until_ms)
        self._watch_returns(poll.consumer)

    def _leave(self, poll: AnyPoll) -> None:
        """Removes the poll from its queue; harmless when it does not wait."""
        places = self._waiting.get(poll.consumer, {})
        queue = places.get(poll.place)
        if queue is None or poll not in queue:
            return
        self.counts.remove(poll.consumer[0], poll.share)
        self._deadlines.remove(poll, poll.until_ms)
        del queue[poll]
        if queue:
            return
        del places[poll.place]
        if not places:
            del self._waiting[poll.consumer]
            consumers = self._by_topic[poll.consumer[0]]
            del consumers[poll.consumer]
            if not consumers:
                del self._by_topic[poll.consumer[0]]
            if not self._by_topic:
                self._proposals.ignore(self._applied)
            self._watch_returns(poll.consumer)

    def _answer_empty(self, poll: AnyPoll) -> None:
        self._leave(poll)
        self._answer(poll, None, self._proposals.raft.applied_index)

    def _answer(self, poll: AnyPoll, result: Result | None, index: int) -> None:
        if poll.done is None:
            return
        answer = poll.answer_or_error(self._proposals.views(), result, index)
        if result is not None and not isinstance(answer, FalconQError):
            config = self._proposals.topic_config(poll.consumer[0])
            self._proposals.metrics.count_delivered(poll.consumer, poll.ranges(result), result, config)
        poll.finish(answer)

    # Pulling.

    def _propose(self, poll: AnyPoll) -> None:
        """Proposes the pull, or holds it back until there is room for what it reads; a watch is over."""
        if isinstance(poll, Watch):
            poll.found(self._proposals.raft.applied_index)
            return
        weight, views = poll.count, self._proposals.views()
        # What a pull at once will find depends on operations before it.
        if weight > SMALL_COUNT and not poll.is_at_once and views.consumer_exists(*poll.consumer):
            weight = min(weight, poll.available_count(views, self._proposals.raft.elapsed_ms()))
        poll.weight = weight * poll.cost if weight > SMALL_COUNT else 0
        self._under_way.setdefault(poll.consumer, []).append(poll)
        if poll.weight and (self._held_back or not self._has_room(poll)):
            self._held_back[poll] = None
            self._held_deadlines.add(poll, poll.deadline_ms)
        else:
            self._submit(poll)

    def _has_room(self, poll: AnyPoll) -> bool:
        return not self._read_count or self._read_count + poll.weight <= READ_COUNT_MAX

    def _submit(self, poll: AnyPoll) -> None:
        self._read_count += poll.weight
        try:
            poll.waiter = self._proposals.submit(
                poll.operation(), deadline_ms=poll.deadline_ms, done=lambda outcome: self._pulled(poll, outcome)
            )
        except FalconQError as error:
            self._forget(poll)
            poll.finish(error)
            # Later, not here: each of the polls that are woken may be refused as well.
            self.wake_soon({poll.consumer: None})
            return
        self._proposals.metrics.pull_count += 1

    def _held_too_long(self, poll: AnyPoll) -> None:
        del self._held_back[poll]
        poll.weight = 0
        poll.finish(
            FalconQError("overloaded", "earlier large pulls took longer than the deadline; nothing was applied")
        )
        self._pull_is_over(poll)

    def _submit_held_back(self) -> None:
        while self._held_back:
            poll = next(iter(self._held_back))
            if not self._has_room(poll):
                return
            self._release(poll)
            self._submit(poll)

    def _release(self, poll: AnyPoll) -> None:
        del self._held_back[poll]
        self._held_deadlines.remove(poll, poll.deadline_ms)

    def _forget(self, poll: AnyPoll) -> None:
        """Removes a pull that is no longer outstanding."""
        poll.release_room()
        self._read_count -= poll.weight
        poll.weight = 0
        polls = self._under_way[poll.consumer]
        polls.remove(poll)
        if not polls:
            del self._under_way[poll.consumer]

    def _pulled(self, poll: AnyPoll, outcome: Outcome) -> None:
        result = outcome.result
        if isinstance(result, FalconQError):
            poll.finish(result)
        elif isinstance(result, Refused):
            poll.finish(FalconQError(result.code, result.detail, details=dict(result.details)))
        elif poll.ranges(result):
            self._answer(poll, result, outcome.index)
        elif poll.done is not None:
            self._proposals.metrics.pull_empty_count += 1
            poll.is_fresh = True
            self._wait(poll, is_first=True)
        self._pull_is_over(poll)

    def _pull_is_over(self, poll: AnyPoll) -> None:
        poll.waiter = None
        self._forget(poll)
        self._submit_held_back()
        self._wake(poll.consumer)

    # Waking.

    def _applied(self, events: Sequence[e.Event]) -> None:
        changed: dict[ConsumerName, None] = {}
        grown: dict[str, None] = {} if events else dict.fromkeys(self._by_topic)  # Without any: after a snapshot.
        for topic in grown:
            self._topic_is_there(topic)
        for event in events:
            if isinstance(event, e.TopicDeleted):
                self._topic_deleted(event.topic)
            elif isinstance(event, e.TopicChanged):
                self._topic_is_there(event.topic)
                grown[event.topic] = None  # Its limits may have risen.
            elif isinstance(event, e.LevelGrew):
                grown[event.topic] = None
            elif isinstance(event, e.StreamReplaced):
                self._stream_replaced((event.topic, event.consumer), event.nonce)
            elif isinstance(event, e.InFlightChanged):
                changed[event.topic, event.consumer] = None
            elif isinstance(event, e.ConsumerUnlinked):
                self._unlinked((event.topic, event.consumer))
        for topic in grown:
            changed.update(self._by_topic.get(topic, {}))
        self._to_wake |= changed
        if self._wake_timer is None:
            self._wake_some()

    def wake_soon(self, consumers: dict[ConsumerName, None]) -> None:
        """Wakes these consumers in the next loop iteration."""
        self._to_wake |= consumers
        if self._wake_timer is None:
            self._wake_timer = self._proposals.clock.call_later(0, self._wake_some)

    def _wake_some(self) -> None:
        """Wakes the first of the changed consumers; the others follow in later loop iterations."""
        self._wake_timer = None
        for consumer in list(islice(self._to_wake, WAKES_MAX)):
            del self._to_wake[consumer]
            self._wake(consumer)
            self._watch_returns(consumer)
        if self._to_wake:
            self.wake_soon({})

    def _topic_deleted(self, topic: str) -> None:
        """Fails the topic's polls: a new topic of the same name is a different one."""
        for consumer in list(self._by_topic.get(topic, ())):
            for poll in self._polls_of(consumer):
                self._leave(poll)
                poll.finish(FalconQError("topic_not_found", f"topic {topic!r} was deleted meanwhile"))

    def _unlinked(self, consumer: ConsumerName) -> None:
        """Ends the polls of a deleted consumer: one that the next message created anew could start after it."""
        if not self._proposals.views().consumer_exists(*consumer):
            for poll in self._polls_of(consumer):
                self._answer_empty(poll)

    def _stream_replaced(self, consumer: ConsumerName, nonce: bytes) -> None:
        """Fails the polls of an event stream that has been replaced."""
        for poll in self._polls_of(consumer):
            error = poll.is_replaced_by(nonce)
            if error is not None:
                self._leave(poll)
                poll.finish(error)

    def _wake(self, consumer: ConsumerName) -> None:
        """Proposes as many waiting polls as there are batches for, beyond those already outstanding."""
        for queue in list(self._waiting.get(consumer, {}).values()):
            free_count = self._free_count(next(iter(queue)))
            while queue and free_count > 0:
                poll = next(iter(queue))
                self._leave(poll)
                self._propose(poll)
                if poll.done is not None or isinstance(poll, Watch):
                    free_count -= poll.count

    def _free_count(self, poll: AnyPoll) -> int:
        """Messages available to the poll that no outstanding pull of this node is about to take."""
        available = poll.available_count(self._proposals.views(), self._proposals.raft.elapsed_ms())
        return available - sum(
            other.count for other in self._under_way.get(poll.consumer, ()) if poll.takes_from(other)
        )

    def _watch_returns(self, consumer: ConsumerName) -> None:
        """Sets a timer for the consumer's next redelivery while polls wait for it."""
        before_ms = self._return_ms.pop(consumer, None)
        if before_ms is not None:
            self._returns.remove(consumer, before_ms)
        if consumer not in self._waiting:
            return
        return_ms = self._proposals.views().next_return_ms(*consumer)
        if return_ms is not None:
            left_ms = min(max(return_ms - self._proposals.raft.elapsed_ms(), RETURN_MS_MIN), RETURN_MS_MAX)
            at_ms = self._return_ms[consumer] = self._proposals.clock.monotonic_ms() + left_ms
            self._returns.add(consumer, at_ms)

    def _returned(self, consumer: ConsumerName) -> None:
        self._return_ms.pop(consumer, None)
        self._wake(consumer)
        self._watch_returns(consumer)
