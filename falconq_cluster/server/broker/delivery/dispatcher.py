"""The dispatcher decides when a request for messages is proposed to the log, waits, or is woken (P13, P19).

- A pull is proposed only if this node's store has something to deliver, if the consumer is new or about to expire as
  idle, or if the request also acknowledges or retries an attempt.
- A pull that can share an operation that is already proposed always does, because that costs next to nothing.
- A poll that waits on an idle consumer is proposed right behind a small publish of this node. They share a log entry,
  so the message is delivered after one commit instead of two. If the machine gives it nothing, it goes on waiting.
- A poll that finds nothing first confirms that this node is up to date, then waits, and then gets an empty response.
  If the process has just stalled when the wait ends, it confirms that again.
- A pull that the machine cut short while skipping or sorting messages is proposed again for a while, even if it may not
  wait.
- New messages wake only as many polls as they can serve, so that a thousand polls don't become a thousand operations.
- A pull is held back while outstanding pulls may already read enough to fill one loop iteration, or to fill the
  response budget. A pull that is refused has taken no message.
- Polls that wait for room among the messages in flight try again one at a time: when their consumer has changed, and at
  intervals, because other consumers and topics use the same room.
- Polls that a delivery rate keeps back wait for a timer, and propose nothing until then.
- A node that can't serve (it is *unfit*) refuses polls, because after an empty response the client would ask it again.
"""

from collections import Counter, OrderedDict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import cast

import structlog
from msgspec.structs import replace

import falconq_cluster.server.machine.events as e
from falconq_cluster.common.errors import FalconQError, detached
from falconq_cluster.server.broker.api.deliveries import EMPTY, RATE_LIMITED, Deliveries
from falconq_cluster.server.broker.api.pulls import PullRequest
from falconq_cluster.server.broker.api.response_budget import ResponseBudget
from falconq_cluster.server.broker.api.work_budget import WorkBudget
from falconq_cluster.server.broker.delivery.planned_pulls import PullPlanner
from falconq_cluster.server.broker.delivery.polls import (
    ConsumePoll,
    ConsumerName,
    Done,
    LeasePoll,
    Poll,
    WorkWatch,
    ranges_of,
)
from falconq_cluster.server.broker.delivery.results import dealt_out, joined
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.proposals.waiters import Deadlines, ProposalResult, error_of
from falconq_cluster.server.broker.quotas.rate_limits import refusal
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.codec import Result
from falconq_cluster.server.machine.commands.deliver import Leased, LeasedEach, Pulled
from falconq_cluster.server.machine.operations.homes import misplaced
from falconq_cluster.server.machine.room.quota_refusals import IN_FLIGHT
from falconq_cluster.server.machine.views.topics import Views
from falconq_cluster.server.stalls import STALL_MS

HEARD: frozenset[type[e.Event]] = frozenset(
    (
        e.ConsumerUnlinked,
        e.InFlightChanged,
        e.LevelGrew,
        e.StreamReplaced,
        e.TopicChanged,
        e.TopicDeleted,
        e.DirectoryChanged,
    )
)
"""The events that concern waiting polls."""
POLLS = "polls"
"""The kind under which polls queue in the `WorkBudget`. They use it because one log entry may wake thousands."""
READ_COUNT_MAX = 2_000
"""The large pulls in progress may read this many messages together. In a single entry that takes about 10 ms."""
SMALL_COUNT = 16
"""Pulls of at most this many messages do not count toward `READ_COUNT_MAX`."""
RETURN_MS_MIN, RETURN_MS_MAX = 10, 1_000
"""The shortest and longest timer for a consumer's next redelivery.

The timer is bounded because this node's estimate of log time may be ahead or unknown.
"""
ROOM_CHECK_MS = 250
"""A poll that has met a limit on messages in flight tries again at this interval."""
CONTINUE_MS_MAX = 2_000
"""A pull that hit the state machine's work limit before it found a message is proposed again for up to this long.

This holds even for a request that asked not to wait.
"""
LONG_POLLS = "longPolls"
"""The name of the quota in error responses."""


class Dispatcher:
    """Owns all polls of one node."""

    def __init__(self, engine: BrokerEngine) -> None:
        self._engine = engine
        self.responses = ResponseBudget(engine.limits.unread_bytes_max)
        self.work = WorkBudget(engine.clock, engine.limits.request_work_ms_max)
        self._planner = PullPlanner(engine, self._pulled)
        self.waiting_count = 0
        self._waiting_counts: Counter[str] = Counter()
        """The number of waiting polls of each topic."""
        self._waiting: dict[ConsumerName, dict[Hashable, OrderedDict[Poll, None]]] = {}
        self._by_topic: dict[str, dict[ConsumerName, None]] = {}
        self._outstanding: dict[ConsumerName, dict[Poll, None]] = {}
        """Polls that are proposed or held back."""
        self._deadlines: Deadlines[Poll] = Deadlines(engine.clock, self._wait_ended)
        self._returns: Deadlines[ConsumerName] = Deadlines(engine.clock, self._returned)
        self._held_back: dict[Poll, None] = {}
        """Pulls that wait for outstanding ones to finish, oldest first."""
        self._held_deadlines: Deadlines[Poll] = Deadlines(engine.clock, self._held_too_long)
        self._read_count = 0
        """The sum of `Poll.weight` over the proposed pulls, which estimates how many messages they will read."""
        self._to_wake: dict[ConsumerName, None] = {}
        self._is_wake_due = False
        self._return_ms: dict[ConsumerName, int] = {}
        """For each consumer with waiting polls, the monotonic time at which to check for its next redelivery."""
        self._is_ending = False
        self._pulling: set[ConsumerName] = set()
        self._coming: dict[ConsumerName, int] = {}
        """While polls are proposed behind publishes, the number of messages that those bring to each consumer."""
        engine.before_commands.append(self._follow_publishes)

    def pull(self, request: PullRequest, done: Done) -> Poll:
        """Starts a pull or consume. `done` is called once, with the deliveries or an error."""
        poll = (ConsumePoll if request.is_consume else LeasePoll)(self._engine, request, done, self.cancelled)
        if request.wait is not None:
            request.wait.end = partial(self.cut_short, poll)
        companion = self._planner.companion_of(poll)
        if companion is None:
            self.begin(poll)
        else:
            poll.level_min = companion.level_min  # An equal request has just been validated.
            self._propose(poll)
        return poll

    def take_pulling(self) -> set[ConsumerName]:
        """Returns the consumers that have pulled since the last call, or wait now.

        The log can't tell this, because pulls that find nothing are not proposed.
        """
        pulling, self._pulling = self._pulling, set()
        pulling.update(self._waiting)
        return pulling

    def end_waits(self) -> None:
        """Gives every waiting poll an empty response and lets none wait from now on, because the node is stopping."""
        self._is_ending = True
        for consumer in list(self._waiting):
            for poll in self._polls_of(consumer):
                self._finish_empty(poll)

    def cut_short(self, poll: Poll) -> None:
        """Gives the poll an empty response if it waits, and otherwise keeps it from waiting later."""
        if poll in self._waiting.get(poll.consumer, {}).get(poll.waiting_key, ()):
            self._finish_empty(poll)
        else:
            poll.until_ms = 0

    def cancelled(self, poll: Poll) -> None:
        """Removes a cancelled poll.

        Unless its pull is already in a command, the pull is withdrawn and takes nothing.
        """
        self._leave(poll)
        if poll in self._held_back:
            self._release(poll)
            poll.weight = 0
            withdrawn: Sequence[Poll] = (poll,)
        else:
            withdrawn = self._planner.withdraw(poll)
        for each in withdrawn:
            self._forget(each)
        if withdrawn:
            self._pull_is_over(poll.consumer)

    def begin(self, poll: Poll) -> None:
        """Proposes the poll if there is something to deliver; otherwise refreshes this node's state, then waits."""
        if poll.done is None:
            return
        # A frozen node must resume log time even for a poll that only waits, or no message would become due.
        self._engine.thaw()
        views = self._engine.views()
        if self._is_misplaced(poll, views):
            return
        try:
            poll.validate(views)
        except FalconQError as error:
            if not poll.is_fresh:
                self._make_fresh(poll)
            elif error.code.code == "topic_not_found" and poll.may_precede_topic and self._engine.limits.auto_create:
                poll.awaits_topic = True  # A worker may come before the first message, which creates the topic.
                self._wait(poll, is_first=False)
            else:
                poll.finish(detached(error))
            return
        self._pulling.add(poll.consumer)
        elapsed_ms = self._engine.raft.elapsed_ms()
        is_new = not views.consumer_exists(*poll.consumer)
        if is_new and not poll.may_create:
            self._finish_empty(poll)
            return
        # Waiting counts as using the consumer. That use must reach the log, or the consumer would expire as idle.
        must_show_use = not poll.is_fresh and views.consumers.is_to_be_used(*poll.consumer, elapsed_ms)
        if (
            poll.is_at_once
            or is_new
            or must_show_use
            or (poll.consumer in self._coming and poll.may_follow(views))
            or poll.available_count(views, elapsed_ms)
        ):
            self._propose(poll)
        elif poll.is_fresh:
            self._wait(poll, is_first=False)
        else:
            self._make_fresh(poll)

    def _is_misplaced(self, poll: Poll, views: Views) -> bool:
        """Ends the poll if this shard does not serve its topic, and returns whether it did."""
        refused = misplaced(views.state, poll.consumer[0])
        if refused is not None:
            self._leave(poll)
            poll.finish(FalconQError(refused.code, refused.detail))
        return refused is not None

    def _make_fresh(self, poll: Poll) -> None:
        poll.is_fresh = True
        self._engine.freshness.confirm(partial(self.work.run, POLLS, self._confirmed, poll))

    def _confirmed(self, poll: Poll, refusal: FalconQError | None) -> None:
        if refusal is None:
            self.begin(poll)
        else:
            poll.finish(refusal)

    # Waiting.

    def _polls_of(self, consumer: ConsumerName) -> list[Poll]:
        return [poll for queue in self._waiting.get(consumer, {}).values() for poll in queue]

    def _topic_created(self, topic: str) -> None:
        """Proposes one pull for each consumer that waited for the topic, which creates that consumer."""
        views = self._engine.views()
        if views.topic(topic) is None:
            return
        for consumer in list(self._by_topic.get(topic, ())):
            polls = [poll for poll in self._polls_of(consumer) if poll.awaits_topic]
            for poll in polls:
                poll.awaits_topic = False
                try:
                    poll.validate(views)
                except FalconQError as error:
                    self._leave(poll)
                    poll.finish(detached(error))
            first = next((poll for poll in polls if poll.done is not None), None)
            if first is not None:
                self._leave(first)
                self._propose(first)

    def _wait(self, poll: Poll, *, is_first: bool) -> None:
        """Queues the poll, in front of the others if it was already proposed and got nothing."""
        if self._engine.raft.unfit is not None:
            self._turn_away(poll)
            return
        is_over = poll.until_ms <= self._engine.clock.monotonic_ms()
        if is_over or self._is_ending or not self._engine.is_running:
            self._finish_empty(poll)
            return
        if (error := self._refusal_to_wait(poll)) is not None:
            poll.finish(error)
            return
        self._count_waiting(poll, 1)
        if self._engine.views().consumer_exists(*poll.consumer):
            poll.may_create = False
        if not self._by_topic:
            self._engine.listen(self._applied, HEARD)
        queue = self._waiting.setdefault(poll.consumer, {}).setdefault(poll.waiting_key, OrderedDict())
        queue[poll] = None
        if is_first:
            queue.move_to_end(poll, last=False)
        self._by_topic.setdefault(poll.consumer[0], {})[poll.consumer] = None
        self._deadlines.add(poll, poll.until_ms)
        self._watch_returns(poll.consumer)

    def _refusal_to_wait(self, poll: Poll) -> FalconQError | None:
        limits, topic, token_quota = self._engine.limits, poll.consumer[0], poll.request.token_quota
        if self.waiting_count >= limits.polls_max:
            text = f"{self.waiting_count} requests already wait for messages on this node"
            return FalconQError("overloaded", f"{text}; use another node, or omit waitMs")
        if 0 < limits.polls_per_topic_max <= self._waiting_counts[topic]:
            return refusal(f"topic {topic!r}", LONG_POLLS, limits.polls_per_topic_max, "use another node, omit waitMs")
        if token_quota is not None and 0 < token_quota.limits.polls_max <= token_quota.polls_count:
            return refusal(
                token_quota.limits.whose, LONG_POLLS, token_quota.limits.polls_max, "use another node, omit waitMs"
            )
        return None

    def _count_waiting(self, poll: Poll, change: int) -> None:
        self.waiting_count += change
        self._waiting_counts[poll.consumer[0]] += change
        if poll.request.token_quota is not None:
            poll.request.token_quota.polls_count += change

    def _leave(self, poll: Poll) -> None:
        """Removes the poll from its queue, if it is waiting."""
        queues = self._waiting.get(poll.consumer, {})
        queue = queues.get(poll.waiting_key)
        if queue is None or poll not in queue:
            return
        self._count_waiting(poll, -1)
        self._deadlines.remove(poll, poll.until_ms)
        del queue[poll]
        if queue:
            return
        del queues[poll.waiting_key]
        if not queues:
            del self._waiting[poll.consumer]
            consumers = self._by_topic[poll.consumer[0]]
            del consumers[poll.consumer]
            if not consumers:
                del self._by_topic[poll.consumer[0]], self._waiting_counts[poll.consumer[0]]
            if not self._by_topic:
                self._engine.ignore(self._applied)
            self._watch_returns(poll.consumer)

    def _wait_ended(self, poll: Poll) -> None:
        """Gives the poll an empty response. After a stall, it first goes on waiting until this node is current (P31).

        A majority must confirm that, because a leader may have been replaced while it did not run.
        """
        if self._engine.raft.stalls.recent_stall_ms(STALL_MS):
            with suppress(FalconQError):  # Too many reads wait already.
                done = partial(self.work.run, POLLS, self._look_again, poll)
                self._engine.linearizable.confirm(poll.request.deadline_ms, done)
                return
        self._finish_empty(poll)

    def _look_again(self, poll: Poll, _refusal: FalconQError | None) -> None:
        self._changed(poll.consumer)
        self.cut_short(poll)

    def _finish_empty(self, poll: Poll) -> None:
        self._leave(poll)
        if poll.no_room is not None:
            poll.finish(poll.no_room)
        elif poll.done is not None:
            views, raft = self._engine.views(), self._engine.raft
            found = poll.deliveries(views, None, raft.applied_index)
            # The rate limit may have ended only after the poll last looked for a message. So report `rate_limited` if
            # the limit applies now, or did a moment ago.
            now_ms = raft.elapsed_ms()
            is_limited = any(views.is_rate_limited(*poll.consumer, at_ms) for at_ms in (now_ms, now_ms - RETURN_MS_MAX))
            if is_limited and isinstance(found, Deliveries) and found.reason == EMPTY:
                found = replace(found, reason=RATE_LIMITED)
            poll.finish(found)

    def _turn_away(self, poll: Poll) -> None:
        """Ends a poll because this node can't serve clients at present."""
        if poll.request.follows_ack or (refusal := self._engine.refusal()) is None:
            self._finish_empty(poll)  # The acknowledgements were applied, and an error would hide their results.
        else:
            self._leave(poll)
            poll.finish(refusal)

    def _refuse(self, poll: Poll, error: FalconQError) -> None:
        """Ends the poll with the error. If a limit on messages in flight caused it, the poll may wait instead."""
        lacks_room = error.code.code == "leases_full" or IN_FLIGHT in error.details
        if lacks_room and poll.request.waits_for_room and poll.done is not None:
            poll.no_room = error
            self._wait(poll, is_first=True)
        else:
            poll.finish(error)

    # Pulling.

    def _propose(self, poll: Poll) -> None:
        """Proposes the pull, or holds it back while earlier pulls use up the limits on reads or on response bytes.

        A `WorkWatch` takes no messages, so it is finished here without a proposal.
        """
        if isinstance(poll, WorkWatch):
            poll.found(self._engine.raft.applied_index)
            return
        count, poll.no_room = poll.request.count, None
        # Estimate the read from the messages that are available now. An `is_at_once` pull keeps its full count, because
        # operations that are not applied yet may give it more.
        if (
            count > SMALL_COUNT
            and not poll.is_at_once
            and (views := self._engine.views()).consumer_exists(*poll.consumer)
        ):
            count = min(count, poll.available_count(views, self._engine.raft.elapsed_ms()))
        poll.weight = count * poll.cost if count > SMALL_COUNT else 0
        self._outstanding.setdefault(poll.consumer, {})[poll] = None
        if (poll.weight and self._held_back) or self._must_hold_back(poll):
            self._held_back[poll] = None
            self._held_deadlines.add(poll, poll.request.deadline_ms)
        else:
            self._submit(poll)

    def _must_hold_back(self, poll: Poll) -> bool:
        """Returns whether the pull must wait for proposed pulls that use up the response budget or `READ_COUNT_MAX`."""
        if self.responses.reserved_bytes and not self.responses.has_room:
            return True
        return bool(poll.weight and self._read_count) and self._read_count + poll.weight > READ_COUNT_MAX

    def _submit(self, poll: Poll) -> None:
        engine, request = self._engine, poll.request
        self._read_count += poll.weight
        try:
            self.responses.check()
            poll.admit()
            self._planner.plan(poll)
        except FalconQError as error:
            self._forget(poll)
            self._refuse(poll, detached(error))
            if poll.done is None:
                # Waking here could recurse deeply, because each woken poll may be refused as well.
                self.wake_soon({poll.consumer: None})
            return
        largest = engine.limits.body_bytes_max
        poll.reserved_bytes = max(largest, min(poll.bytes_max, request.count * largest))
        self.responses.reserved_bytes += poll.reserved_bytes
        engine.metrics.pull_count += 1

    def _held_too_long(self, poll: Poll) -> None:
        del self._held_back[poll]
        poll.weight = 0
        self._forget(poll)
        poll.finish(FalconQError("overloaded", "the deadline passed while earlier pulls ran; no message was taken"))
        self._pull_is_over(poll.consumer)

    def _submit_held_back(self) -> None:
        while self._held_back and not self._must_hold_back(poll := next(iter(self._held_back))):
            self._release(poll)
            self._submit(poll)

    def _release(self, poll: Poll) -> None:
        del self._held_back[poll]
        self._held_deadlines.remove(poll, poll.request.deadline_ms)

    def _forget(self, poll: Poll) -> None:
        """Removes a pull that is no longer outstanding, and frees what it holds."""
        poll.release_quota()
        self._read_count -= poll.weight
        self.responses.reserved_bytes -= poll.reserved_bytes
        poll.weight = poll.reserved_bytes = 0
        polls = self._outstanding[poll.consumer]
        del polls[poll]
        if not polls:
            del self._outstanding[poll.consumer]

    def _pulled(self, polls: Sequence[Poll], applied: ProposalResult) -> None:
        """Ends the polls that have shared an operation, or lets those that got nothing wait."""
        result = applied.result
        results = result.results if isinstance(result, LeasedEach) else [result] * len(polls)
        delivered = self._read(dict(zip(polls, results, strict=True)), applied.index)
        for poll, own in zip(polls, results, strict=True):
            # Free the poll's quota before finishing it, because a pull over several topics goes on to its next topic at
            # once and needs that quota.
            self._forget(poll)
            try:
                if poll in delivered:
                    poll.finish(delivered[poll])
                elif isinstance(own, FalconQError):
                    poll.finish(own)
                elif isinstance(own, Refused):
                    self._refuse(poll, error_of(own))
                elif poll.done is not None:
                    self._found_nothing(poll, is_cut_short=isinstance(own, Leased | Pulled) and own.is_cut_short)
            except Exception:  # noqa: BLE001  # One caller's bug must not cost the others their results.
                structlog.get_logger().exception("waiter_failed", index=applied.index)
        self._pull_is_over(polls[0].consumer)

    def _found_nothing(self, poll: Poll, *, is_cut_short: bool) -> None:
        self._engine.metrics.pull_empty_count += 1
        poll.is_fresh = True
        if not self._engine.views().consumer_exists(*poll.consumer):
            self._finish_empty(poll)  # The consumer was deleted, and a later pull would create it again.
        elif is_cut_short and self._may_continue(poll):
            poll.may_create = False
            self._propose(poll)
        else:
            self._wait(poll, is_first=True)

    def _may_continue(self, poll: Poll) -> bool:
        """Returns whether a pull that hit the machine's work limit may still find a message, and has time to retry."""
        engine, now_ms = self._engine, self._engine.clock.monotonic_ms()
        if poll.continues_until_ms is None:
            poll.continues_until_ms = now_ms + min(CONTINUE_MS_MAX, (poll.request.deadline_ms - now_ms) // 2)
        has_time = now_ms < poll.continues_until_ms and poll.until_ms > 0 and not self._is_ending
        return has_time and poll.available_count(engine.views(), engine.raft.elapsed_ms()) > 0

    def _read(self, results: Mapping[Poll, Result | FalconQError], index: int) -> dict[Poll, Deliveries | FalconQError]:
        """Reads from the store the messages that the operation has delivered, for each poll that is not cancelled."""
        served = {poll: each for poll, each in results.items() if poll.done is not None and ranges_of(each)}
        if not served:
            return {}
        engine, first = self._engine, next(iter(served))
        result = cast("Result", served[first]) if len(served) == 1 else joined(cast("list[Leased]", [*served.values()]))
        whole = first.deliveries(engine.views(), result, index)
        # Free the reserved response bytes one iteration later. By then the callers have their results, and count the
        # real size in the response budget.
        engine.clock.call_later(0, partial(self.written, sum([poll.reserved_bytes for poll in served])))
        for poll in served:
            poll.reserved_bytes = 0
        if isinstance(whole, FalconQError):
            return dict.fromkeys(served, whole)
        config = engine.topic_config(first.request.topic)
        engine.metrics.count_delivered(first.consumer, ranges_of(result), result, config)
        parts = [whole] if len(served) == 1 else dealt_out(whole, [poll.nonce for poll in served])
        return dict(zip(served, parts, strict=True))

    def written(self, reserved_bytes: int) -> None:
        """Frees room in the response budget that was held for a delivered result."""
        self.responses.reserved_bytes -= reserved_bytes
        self._submit_held_back()

    def _pull_is_over(self, consumer: ConsumerName) -> None:
        self._submit_held_back()
        if consumer in self._waiting:
            self._wake(consumer, may_have_room=False)

    # Waking.

    def _follow_publishes(self) -> None:
        """Proposes the waiting polls that the publishes of the next command will serve, if this node is quiet."""
        if not self._by_topic or not 0 < self._engine.proposer.waiting_count <= SMALL_COUNT:
            return
        self._coming = {
            consumer: count
            for topic, count in self._engine.proposer.due_counts(self._by_topic).items()
            if count * len(self._by_topic[topic]) <= SMALL_COUNT
            for consumer in self._by_topic[topic]
            if consumer not in self._outstanding and self._has_no_backlog(consumer)
        }
        for consumer in self._coming:
            self._wake(consumer, may_have_room=False)
        self._coming = {}

    def _has_no_backlog(self, consumer: ConsumerName) -> bool:
        """A backlog beside waiting polls means that something holds them back, such as a rate or a pause."""
        views = self._engine.views()
        return views.consumer_exists(*consumer) and not any(views.pending(*consumer))

    def _applied(self, events: Sequence[e.Event]) -> None:
        changed: dict[ConsumerName, None] = {}
        grown: dict[str, None] = {} if events else dict.fromkeys(self._by_topic)  # A snapshot has no events.
        if not events or e.DirectoryChanged() in events:
            views = self._engine.views()
            for topic in [topic for topic in self._by_topic if misplaced(views.state, topic)]:
                for poll in [poll for each in self._by_topic.get(topic, ()) for poll in self._polls_of(each)]:
                    self._is_misplaced(poll, views)
        for topic in grown:
            self._topic_created(topic)
        for event in events:
            if isinstance(event, e.TopicDeleted):
                self._topic_deleted(event.topic)
            elif isinstance(event, e.TopicChanged):
                self._topic_created(event.topic)
                grown[event.topic] = None  # Its limits may have risen.
            elif isinstance(event, e.LevelGrew):
                grown[event.topic] = None
            elif isinstance(event, e.StreamReplaced):
                self._stream_replaced((event.topic, event.consumer), event.nonce)
            elif isinstance(event, e.InFlightChanged):
                changed[event.topic, event.consumer] = None
            elif isinstance(event, e.ConsumerUnlinked):
                self._unlinked((event.topic, event.consumer))
                changed[event.topic, event.consumer] = None  # A pull in the same entry may have created it again.
        for topic in grown:
            changed.update(self._by_topic.get(topic, {}))
        self._to_wake |= changed
        if not self._is_wake_due:
            self._wake_some()

    def wake_soon(self, consumers: dict[ConsumerName, None]) -> None:
        """Wakes these consumers in the next loop iteration."""
        self._to_wake |= consumers
        if not self._is_wake_due:
            self._is_wake_due = True
            self.work.defer(POLLS, self._wake_some)

    def _wake_some(self) -> None:
        """Wakes the changed consumers as far as the work budget allows; the others follow in later loop iterations."""
        self._is_wake_due = False
        for consumer in list(self._to_wake):
            if self.work.is_spent:
                break
            del self._to_wake[consumer]
            self.work.run(POLLS, self._changed, consumer)
        if self._to_wake:
            self.wake_soon({})

    def _changed(self, consumer: ConsumerName) -> None:
        if self._engine.raft.unfit is None:
            self._wake(consumer)
            self._watch_returns(consumer)
            return
        for poll in self._polls_of(consumer):
            if self.work.is_spent:
                self.wake_soon({consumer: None})
                return
            self.work.run(POLLS, self._turn_away, poll)

    def _topic_deleted(self, topic: str) -> None:
        """Fails the topic's waiting polls, so that they don't take messages from a later topic of the same name."""
        for consumer in list(self._by_topic.get(topic, ())):
            for poll in self._polls_of(consumer):
                self._leave(poll)
                poll.finish(FalconQError("topic_not_found", f"topic {topic!r} was deleted while the request waited"))

    def _unlinked(self, consumer: ConsumerName) -> None:
        """Ends the waiting polls of a deleted consumer, because their pulls would create the consumer again."""
        if not self._engine.views().consumer_exists(*consumer):
            for poll in self._polls_of(consumer):
                self._finish_empty(poll)

    def _stream_replaced(self, consumer: ConsumerName, nonce: bytes) -> None:
        """Fails the polls of an event stream that has been replaced."""
        for poll in self._polls_of(consumer):
            error = poll.error_if_replaced(nonce)
            if error is not None:
                self._leave(poll)
                poll.finish(error)

    def _wake(self, consumer: ConsumerName, *, may_have_room: bool = True) -> None:
        """Proposes as many waiting polls as the available messages, and those that are coming, can serve."""
        for queue in list(self._waiting.get(consumer, {}).values()):
            free_count = self._free_count(next(iter(queue)))
            while queue and free_count > 0:
                poll = next(iter(queue))
                lacked_room = poll.no_room is not None
                if (lacked_room and not may_have_room) or (self._coming and not poll.may_follow(self._engine.views())):
                    break
                if self.work.is_spent:
                    self.wake_soon({consumer: None})
                    return
                self._leave(poll)
                self.work.run(POLLS, self._propose, poll)
                if lacked_room:
                    break  # If it gets a message, that change wakes the next one.
                if (poll.done is not None and poll.no_room is None) or isinstance(poll, WorkWatch):
                    free_count -= poll.request.count

    def _free_count(self, poll: Poll) -> int:
        """Counts the messages available to the poll that no outstanding pull of this node is about to take."""
        available = poll.available_count(self._engine.views(), self._engine.raft.elapsed_ms())
        available += self._coming.get(poll.consumer, 0)
        return available - sum(
            other.request.count for other in self._outstanding.get(poll.consumer, ()) if poll.competes_with(other)
        )

    def _watch_returns(self, consumer: ConsumerName) -> None:
        """Sets a timer to wake the consumer's waiting polls, if it has any.

        It fires when a redelivery is due, when a delivery rate allows the next message, or when polls that met a limit
        on messages in flight should try again.
        """
        before_ms = self._return_ms.pop(consumer, None)
        if before_ms is not None:
            self._returns.remove(consumer, before_ms)
        if consumer not in self._waiting:
            return
        now_ms = self._engine.clock.monotonic_ms()
        times_ms = [now_ms + min(max(left_ms, RETURN_MS_MIN), RETURN_MS_MAX) for left_ms in self._waits_ms(consumer)]
        if any(next(iter(queue)).no_room is not None for queue in self._waiting[consumer].values()):
            # Keep an earlier timer, so that polls that come and go can't postpone the check for room.
            times_ms.append(min(now_ms + ROOM_CHECK_MS, before_ms or now_ms + ROOM_CHECK_MS))
        if times_ms:
            at_ms = self._return_ms[consumer] = min(times_ms)
            self._returns.add(consumer, at_ms)

    def _waits_ms(self, consumer: ConsumerName) -> Iterator[int]:
        """Yields the times from now at which messages may become available without a log entry."""
        views, raft = self._engine.views(), self._engine.raft
        if (return_ms := views.next_return_ms(*consumer)) is not None:
            yield return_ms - raft.elapsed_ms()
        if views.has_rates(*consumer):
            elapsed_ms = raft.elapsed_ms()
            if (allowed_ms := views.next_allowed_ms(*consumer, elapsed_ms)) is not None:
                yield allowed_ms - elapsed_ms
            # The rate may have allowed a delivery since the polls last looked, and then they are woken at once.
            polls = (next(iter(queue)) for queue in self._waiting[consumer].values())
            if any(poll.no_room is None and poll.available_count(views, elapsed_ms) for poll in polls):
                yield 0

    def _returned(self, consumer: ConsumerName) -> None:
        self._return_ms.pop(consumer, None)
        self._changed(consumer)
