"""Carries one publish from its admission to its result: it proposes the batch's operations, and collects their results.

A batch that the node has no room for is refused as a whole, before anything is proposed. The work of a large batch is
spread over several loop iterations. If the topic gains partitions meanwhile, the state machine refuses the operations
that were routed by the old number, and their messages are planned again in their order (P16).
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

import structlog

from falconq_cluster.common.errors import FalconQError, detached
from falconq_cluster.server.broker.api.publish import PublishBatch, Published, PublishedRange, PublishResult
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.proposals.waiters import Cancellable, ProposalResult, Waiter, error_of
from falconq_cluster.server.broker.publish.planner import Plan, Planned, Planner
from falconq_cluster.server.machine.commands.append import (
    Appended,
    AppendedKeyed,
    AppendedMany,
    AppendedUnique,
    AppendMany,
    Duplicate,
)
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.codec import ClientOperation, Result
from falconq_cluster.server.machine.commands.topics import SetTopic
from falconq_cluster.server.machine.operations.append import PARTITIONS_CHANGED
from falconq_cluster.server.machine.operations.delayed.waiting import NEVER_MS

WORK_PER_ITERATION = 2_000
"""One loop iteration submits this many messages, which takes 1 to 3 ms."""
OPERATION_WORK = 20
"""An operation costs as much as this many messages."""
OUTSTANDING_MAX = 1_000
"""At most this many operations of a batch await their results at a time. Applying them takes about 10 ms."""

_APPENDED = Appended, AppendedMany

Done = Callable[[PublishResult | FalconQError], None]
"""The callback of a publish. An error instead of a result applies to all messages."""
Wrap = Callable[[AppendMany, Sequence[int]], ClientOperation]
"""A function that embeds the append of an atomic batch in another operation, such as a forward.

Its second argument lists the messages' indexes in the batch, in the order in which the append stores them.
"""


class Submission:
    """One batch between its admission and its result.

    It is either started, or given a `carrier` that publishes its messages and then calls `finish`.
    """

    release: Callable[[], None] | None = None
    """This function frees the share of the token's quota that the publish has reserved."""
    carrier: Cancellable | None = None
    may_precede_write = False
    """Whether the batch has one message, and `done` reads nothing after its success (`Waiter.may_precede_write`)."""
    is_admitted = False
    """If this is true, the topic's rate is not checked."""

    # The rest is set only once the batch starts, because most single publishes of a busy node have a carrier.
    _records: list[bytes]
    _result: PublishResult
    _plan: Plan
    _operations: Iterator[Planned]
    _waiters: list[Waiter]
    _misrouted: list[int]
    _unsubmitted_count = 0
    """The number of planned operations that are not submitted yet. The proposer has reserved places for them."""
    _outstanding_count = 0
    _only_validates = False
    _is_step_due = False
    _keeps_route = False

    def __init__(
        self,
        engine: BrokerEngine,
        planner: Planner,
        batch: PublishBatch,
        deadline_ms: int,
        done: Done,
        wrap: Wrap | None = None,
    ) -> None:
        self._engine = engine
        self._planner = planner
        self.batch = batch
        self.deadline_ms = deadline_ms
        self.done: Done | None = done
        """The callback is None once the publish is finished or cancelled."""
        self._wrap = wrap

    def start(self, records: list[bytes]) -> None:
        """Submits the first operations, and may call `done`. `records` are those of the batch as they are stored."""
        batch = self.batch
        if batch.is_divisible:
            self._engine.limiters.refuse_excess(batch)
        indexes = range(len(batch.records))
        valid = [index for index in indexes if index not in batch.errors] if batch.errors else indexes
        self._start_in_turn(records, valid, batch.errors.copy())

    def validate(self, records: list[bytes]) -> None:
        """Stores nothing, but gives `done` an error if a message of the strict batch does not fit the topic."""
        batch = self.batch
        self._only_validates = True
        # Messages without options differ only in their priority, so the first of each stands for the others.
        firsts = dict(zip(reversed(batch.priorities), reversed(range(len(batch.records))), strict=True))
        self._start_in_turn(records, sorted({*firsts.values(), *batch.options}), {})

    def finish(self, result: PublishResult | FalconQError) -> None:
        """Reports the result, unless the publish was cancelled."""
        done, self.done, self.carrier = self.done, None, None
        if self._unsubmitted_count:
            self._withdraw()
        if done is None:
            return
        try:
            if self.release is not None:
                self.release()
            done(result)
        except Exception:  # noqa: BLE001  # One caller's bug must not cost the others their results.
            structlog.get_logger().exception("waiter_failed", index=0)

    def cancel(self) -> None:
        """Drops the result. The messages are withdrawn too if they are not in a command yet and share no operation."""
        if self.done is None:
            return
        carrier, self.done, self.carrier = self.carrier, None, None
        if self.release is not None:
            self.release()
        if carrier is not None:
            carrier.cancel()
        elif self._unsubmitted_count or self._outstanding_count:
            self._withdraw()

    def _withdraw(self) -> None:
        self._engine.proposer.withdraw(self._unsubmitted_count)
        self._unsubmitted_count = 0
        for waiter in self._waiters:
            waiter.cancel()

    def _start_in_turn(self, records: list[bytes], indexes: Sequence[int], errors: dict[int, FalconQError]) -> None:
        self._records, self._result = records, PublishResult([], errors)
        self._waiters, self._misrouted = [], []
        topic = self.batch.topic
        if topic not in self._planner.gate.queues:
            self._start(indexes)
        elif self._engine.topic_row(topic) is None:
            self._start_when_fresh(indexes)
        else:
            self._planner.gate.join(topic, lambda _: self._start(indexes))(False)

    def _start_when_fresh(self, indexes: Sequence[int]) -> None:
        """Starts after briefly trying to catch up with the leader.

        The topic is missing here, but another node may just have created it, perhaps with other priorities than the
        default.
        """
        start = self._planner.gate.join(self.batch.topic, partial(self._start, indexes))
        self._engine.freshness.try_briefly(lambda refusal: start(refusal is None))

    def _start(self, indexes: Sequence[int], is_fresh: bool | None = None) -> None:  # noqa: FBT001
        """Plans the messages at these indexes, and begins to submit them.

        `is_fresh` says whether this node has caught up with the leader, and is None if it has not tried to.
        """
        if self.done is None:
            return
        engine, batch = self._engine, self.batch
        topic = engine.topic_row(batch.topic)
        plan = Plan(self._planner, batch, self._records, indexes, topic)
        if topic is None and is_fresh is None and (plan.errors or not engine.raft.is_leader):
            self._start_when_fresh(indexes)
            return
        try:
            if topic is None and plan.errors and not is_fresh:
                text = (
                    f"this node may be behind; try another one. As far as it knows, {next(iter(plan.errors.values()))}"
                )
                raise FalconQError("not_ready", text)
            if self._only_validates:
                self.finish(next(iter(plan.errors.values()), self._result))
                return
            count = plan.operation_count
            if count:
                if not (self._waiters or self.is_admitted):
                    engine.limiters.check(batch.topic)
                if topic is None and (creation := self._creation()) is not None:
                    self._create_topic(creation, indexes)
                    return
                engine.proposer.promise(count, sum(map(len, self._records)))
        except FalconQError as error:
            if not self._waiters:
                self.finish(detached(error))
                return
            # Other messages of the batch may be stored by now, so only these ones fail.
            plan.errors, count = dict.fromkeys(indexes, detached(error)), 0
        self._result.errors.update(plan.errors)
        self._plan, self._operations, self._unsubmitted_count = plan, plan.operations(), count
        # If the topic gains partitions, the proposer can reroute only operations with one message. If the plan has
        # larger ones, reroute all its operations here instead, so that the messages keep their order.
        self._keeps_route = plan.has_shared_operations
        self._step()

    def _creation(self) -> SetTopic | None:
        batch = self.batch
        return self._engine.creation(batch.topic, wants_work_queue=batch.wants_work_queue) if batch.may_create else None

    def _create_topic(self, creation: SetTopic, indexes: Sequence[int]) -> None:
        """Creates the topic, and then plans the messages again. Raises: FalconQError."""
        engine, topic = self._engine, self.batch.topic
        refusal: FalconQError | None = None

        def applied(proposal: ProposalResult) -> None:
            nonlocal refusal
            refusal = engine.creation_error(topic, proposal)
            resume(True)

        def start(is_fresh: bool) -> None:  # noqa: FBT001
            if refusal is None:
                self._start(indexes, is_fresh)
            elif self._waiters:
                self._record(refusal, 0, indexes)
                self._advance()
            else:
                self.finish(refusal)

        engine.submit(creation, deadline_ms=self.deadline_ms, done=applied)
        resume = self._planner.gate.join(topic, start)

    def _step(self) -> None:
        """Submits the operations of one loop iteration."""
        self._is_step_due = False
        work = 0
        while self._unsubmitted_count and work < WORK_PER_ITERATION and self._outstanding_count < OUTSTANDING_MAX:
            append, indexes = next(self._operations)
            work += OPERATION_WORK + len(indexes)
            self._unsubmitted_count -= 1
            operation = (
                self._wrap(append, indexes) if self._wrap is not None and isinstance(append, AppendMany) else append
            )
            done = partial(self._applied, indexes)
            try:
                waiter = self._engine.submit(
                    operation,
                    deadline_ms=self.deadline_ms,
                    done=done,
                    is_promised=True,
                    claim=self.batch.claim,
                )
            except FalconQError as error:
                self._engine.proposer.withdraw(1)
                if error.code.code == "not_ready" and not self._waiters:
                    self.finish(detached(error))
                self._record(detached(error), 0, indexes)
            else:
                waiter.keeps_route = self._keeps_route
                waiter.may_precede_write = self.may_precede_write and self.release is None
                self._waiters.append(waiter)
                self._outstanding_count += 1
        self._advance()

    def _applied(self, indexes: Sequence[int], applied: ProposalResult) -> None:
        self._outstanding_count -= 1
        result = applied.result
        if type(result) is Refused and (result.code == PARTITIONS_CHANGED or self._has_lost_topic(result)):
            self._misrouted += indexes
        else:
            self._record(result, applied.index, indexes)
        self._advance()

    def _has_lost_topic(self, refusal: Refused) -> bool:
        """Whether the topic was deleted after the batch was planned, and has to be or has been created again."""
        if refusal.code != "topic_not_found" or not self.batch.may_create:
            return False
        topic = self._engine.topic_row(self.batch.topic)
        return self._creation() is not None if topic is None else topic is not self._plan.topic

    def _advance(self) -> None:
        if self._unsubmitted_count:
            if not self._is_step_due and self._outstanding_count < OUTSTANDING_MAX:
                self._is_step_due = True
                self._engine.clock.call_later(0, self._step)
        elif self._outstanding_count:
            return
        elif self._misrouted:
            misrouted, self._misrouted = sorted(self._misrouted), []
            self._start(misrouted)
        elif self.batch.is_atomic and self._result.errors:
            self.finish(self._result.errors[0])
        else:
            self.finish(self._result)

    def _record(self, result: Result | FalconQError, log_index: int, indexes: Sequence[int]) -> None:
        """Adds the result of one operation's messages to the batch's result."""
        if isinstance(result, _APPENDED):
            self._add_ranges(result, log_index, indexes)
        elif isinstance(result, AppendedKeyed):
            others = result.others
            if result.appended is not None:
                new = [index for number, index in enumerate(indexes) if number not in others] if others else indexes
                self._add_ranges(result.appended, log_index, new)
            for number, other in others.items():
                self._record(other, log_index, indexes[number : number + 1])
        elif isinstance(result, Duplicate) and result.first is not None:
            self._add_ranges(result.first, log_index, indexes, result.first_index)
        elif isinstance(result, Duplicate):
            forgotten = Published(result.topic, None, None, None, None, log_index, None, duplicate=True)
            self._result.ranges.append(PublishedRange(forgotten, indexes))
        else:
            assert isinstance(result, Refused | FalconQError)
            error = error_of(result) if isinstance(result, Refused) else result
            self._result.errors.update(dict.fromkeys(indexes, error))

    def _add_ranges(
        self, appended: Appended | AppendedMany, log_index: int, indexes: Sequence[int], first_index: int = 0
    ) -> None:
        """Adds the positions of appended messages to the batch's result.

        For a duplicate, `first_index` is the number before the dot in the ids that the earlier publish gave. Otherwise
        it is 0.
        """
        id_index = first_index or log_index + self._engine.machine.state.imports.id_shift
        index, uniqueness, start = min(log_index, id_index), None, 0
        if type(appended) is AppendedUnique:
            id_index, index, uniqueness = appended.id_index, log_index, appended.uniqueness
        for part in appended.places if isinstance(appended, AppendedMany) else (appended,):
            first = Published(
                appended.topic,
                part.partition,
                None if part.due_ms else part.base_offset,
                self._plan.config.levels[part.level],
                f"{id_index}.{appended.first_id + start}",
                index,
                appended.timestamp_ms,
                part.due_ms if 0 < part.due_ms < NEVER_MS else None,
                first_index > 0,
                part.level,
                uniqueness,
            )
            self._result.ranges.append(PublishedRange(first, indexes[start : start + part.count]))
            start += part.count
