"""The proposer batches the operations of this node's clients into commands, and keeps them until they are applied here.

Rules:
- Each command has a *sequence* number. These start at 1 in each of the node's sessions (*epochs*), and have no gap
  (P9).
- A command is never changed. It is kept until it is applied here or its epoch ends, and resending begins with the
  oldest command that is not applied.
- An operation enters a command only while a leader is known. A missed deadline gives a 503 before the operation is in a
  command, and a 504 afterwards (P10).
- Appends that were routed before their topic gained partitions are routed again, and nothing overtakes them (P16).
- Everything is bounded in count and bytes.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterator, Sequence

import msgspec

from falconq_cluster.common.errors import FalconQError, detached
from falconq_cluster.server.broker.limits import BrokerLimits, BrokerMetrics
from falconq_cluster.server.broker.proposals.batching import BatchedOperation, KeyCount, batch_operations, part_of
from falconq_cluster.server.broker.proposals.recent_entries import RecentEntries
from falconq_cluster.server.broker.proposals.waiters import Deadlines, ProposalResult, Waiter
from falconq_cluster.server.broker.publish.partitioner import is_stale, partitions_in, rerouted
from falconq_cluster.server.clock import Clock
from falconq_cluster.server.machine.commands.append import Append, Appended, AppendMany, has_delay
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.codec import ClientOperation, Command, Result, encode_command
from falconq_cluster.server.machine.commands.deliver import AckAndAppend
from falconq_cluster.server.machine.operations.append import PARTITIONS_CHANGED
from falconq_cluster.server.machine.stored_settings import TopicConfig
from falconq_cluster.server.raft.ports import RaftView

SKIPPED = "a snapshot replaced the part of the log that tells"


class _Outstanding(msgspec.Struct):
    """A command that has been made and numbered, but is not yet applied on this node."""

    sequence: int
    command: bytes
    operations: list[BatchedOperation]
    made_ns: int
    may_precede_write: bool
    """Whether all its waiters have `Waiter.may_precede_write`."""


class Proposer:
    """All operations of this node's clients, in order."""

    def __init__(
        self,
        *,
        raft: RaftView,
        clock: Clock,
        limits: BrokerLimits,
        metrics: BrokerMetrics,
        config_of: Callable[[str], TopicConfig | None],
        may_delay_many: Callable[[str], bool],
    ) -> None:
        self._raft = raft
        self._config_of = config_of
        self._may_delay_many = may_delay_many
        self._misrouted: list[Waiter] = []
        """Appends refused because their topic gained partitions. They are requeued once no command is outstanding."""
        self._held_up_to = 0
        """No new command is made until the command with this sequence number is applied."""
        self._clock = clock
        self._limits = limits
        self.recent = RecentEntries(raft, clock)
        self._metrics = metrics
        self._waiting: OrderedDict[Waiter, None] = OrderedDict()
        self._waiting_bytes = 0
        self._last_wait_ms = 0
        """How long the first operation of the latest command had waited."""
        self._promised_count = 0
        """The number of operations that have reserved a place in the proposer and are not submitted yet."""
        self._outstanding: deque[_Outstanding] = deque()
        self._outstanding_bytes = 0
        self._epoch = 0
        self._next_sequence = 1
        self._next_to_send = 1
        self._deadlines: Deadlines[Waiter] = Deadlines(clock, self._deadline_passed)

    @property
    def epoch(self) -> int:
        """The number of the session to which the outstanding commands belong, or 0 while no session is open."""
        return self._epoch

    @property
    def waiting_count(self) -> int:
        return len(self._waiting)

    @property
    def waiting_bytes(self) -> int:
        return self._waiting_bytes

    @property
    def outstanding_count(self) -> int:
        return len(self._outstanding)

    @property
    def lowest_outstanding(self) -> int:
        """The sequence number of the oldest command that is not applied here, or of the next command if all are."""
        return self._outstanding[0].sequence if self._outstanding else self._next_sequence

    @property
    def has_waiting_others(self) -> bool:
        """Whether any waiting operation is not a worker's pull or settlement."""
        return not all(waiter.is_of_worker for waiter in self._waiting)

    def due_counts(self, topics: Container[str]) -> dict[str, int]:
        """Counts the messages without a delay that the waiting operations add to each of these topics."""
        counts: dict[str, int] = {}
        for waiter in self._waiting:
            append = waiter.operation.append if isinstance(waiter.operation, AckAndAppend) else waiter.operation
            if isinstance(append, Append | AppendMany) and append.topic in topics:
                parts = append.parts if isinstance(append, AppendMany) else (append,)
                if not has_delay(parts, self._raft.log_time_ms()):
                    counts[append.topic] = counts.get(append.topic, 0) + sum(part.count for part in parts)
        return counts

    def workers_count(self, sequence: int) -> int:
        """Counts the pulls and settlements in the oldest outstanding command. Returns 0 unless it has this sequence."""
        if not self._outstanding or self._outstanding[0].sequence != sequence:
            return 0
        firsts = [each.waiters[0] for each in self._outstanding[0].operations if each.waiters]
        return sum(waiter.request_count for waiter in firsts if waiter.is_of_worker)

    def check_room(self, count: int, size: int) -> None:
        """Raises: overloaded when there is no room for `count` more operations of `size` bytes in total."""
        limits, waiting = self._limits, len(self._waiting) + self._promised_count
        if not waiting:
            return  # An empty queue takes anything, so that a request above the limit can still pass.
        if waiting + count > limits.waiting_operations_max or self._waiting_bytes + size > limits.waiting_bytes_max:
            self._metrics.overloaded_count += 1
            text = f"{waiting} operations of {self._waiting_bytes} bytes wait here already; repeat a little later"
            raise FalconQError("overloaded", text)

    def check_wait(self) -> None:
        """Raises: overloaded if operations have waited longer than `publish_wait_ms_max` to enter a command.

        That must also be true of the last command that was made. So an election or a stalled disk, during which no
        commands are made, does not count as overload.
        """
        most_ms = self._limits.publish_wait_ms_max
        if 0 < most_ms < self._last_wait_ms and self._waiting:
            wait_ms = self._clock.monotonic_ms() - next(iter(self._waiting)).submitted_ms
            if wait_ms > most_ms:
                self._metrics.overloaded_count += 1
                text = f"earlier requests have waited {wait_ms} ms at this node, and publish_wait_ms_max is {most_ms}"
                raise FalconQError("overloaded", f"{text}; nothing was stored, retry shortly")

    def promise(self, count: int, size: int) -> None:
        """Reserves room for `count` operations until they are submitted or withdrawn. Raises: overloaded."""
        self.check_room(count, size)
        self._promised_count += count

    def withdraw(self, count: int) -> None:
        """Returns the room reserved for `count` operations that will not be submitted."""
        self._promised_count -= count

    def submit(
        self,
        operation: ClientOperation,
        *,
        deadline_ms: int,
        done: Callable[[ProposalResult], None],
        partitions: int = 1,
        is_promised: bool = False,
    ) -> Waiter:
        """Queues the operation, which touches at most `partitions` partitions.

        Raises: FalconQError (overloaded, body_too_large), and then nothing was queued.
        """
        limits = self._limits
        size = operation.size_bytes()
        if size > limits.operation_bytes_max:
            message = f"the operation has {size} bytes, at most {limits.operation_bytes_max} fit into one log entry"
            raise FalconQError("body_too_large", message)
        if is_promised:
            self._promised_count -= 1
        else:
            self.check_room(1, size)
        waiter = Waiter(
            self,
            operation,
            size_bytes=size,
            partitions=partitions,
            submitted_ms=self._clock.monotonic_ms(),
            deadline_ms=deadline_ms,
            done=done,
        )
        self._waiting[waiter] = None
        self._waiting_bytes += size
        self._deadlines.add(waiter, deadline_ms)
        return waiter

    def is_waiting(self, waiter: Waiter) -> bool:
        """Returns whether the operation waits for a command, so that its submitter may still change it."""
        return waiter in self._waiting

    def may_join(self, waiter: Waiter, deadline_ms: int) -> bool:
        """Returns whether a request may share the operation, which must not take effect after its deadline (P10)."""
        return waiter in self._waiting and waiter.deadline_ms <= deadline_ms

    def grow(self, waiter: Waiter, size_bytes: int, *, goes_last: bool) -> None:
        """Counts one more request in a waiting operation."""
        waiter.request_count += 1
        waiter.size_bytes += size_bytes
        self._waiting_bytes += size_bytes
        if goes_last:
            self._waiting.move_to_end(waiter)

    # Waiters that end early.

    def cancelled(self, waiter: Waiter) -> None:
        """Removes an operation that was cancelled before it entered a command."""
        self._deadlines.remove(waiter, waiter.deadline_ms)
        self._forget_waiting(waiter)

    def refuse_waiting(self, refusal: Callable[[], FalconQError]) -> None:
        """Fails every operation that is not in a command, and so has certainly not been applied."""
        waiters = [*self._misrouted, *self._waiting]
        self._misrouted.clear()
        self._waiting.clear()
        self._waiting_bytes = 0
        for waiter in waiters:
            self._deadlines.remove(waiter, waiter.deadline_ms)
            waiter.finish(ProposalResult(refusal()))

    def check_waiting(self, check: Callable[[Waiter], None]) -> None:
        """Fails each waiting operation for which `check` raises a FalconQError."""
        refused = []
        for waiter in self._waiting:
            try:
                check(waiter)
            except FalconQError as error:
                refused.append((waiter, detached(error)))
        for waiter, _refusal in refused:
            self.cancelled(waiter)
        for waiter, refusal in refused:
            waiter.finish(ProposalResult(refusal))

    def _deadline_passed(self, waiter: Waiter) -> None:
        if waiter.is_sequenced:
            self._metrics.unknown_outcome_count += 1
            waiter.finish(ProposalResult(_unknown("the deadline passed before it was applied on this node")))
            return
        self._metrics.expired_count += 1
        self._forget_waiting(waiter)
        waiter.finish(ProposalResult(self._why_not_batched()))

    def _why_not_batched(self) -> FalconQError:
        if self._raft.leader is None:
            return self._limits.no_leader("no leader was found before the deadline; nothing was applied")
        if not self._epoch or not self._raft.is_serving:
            return FalconQError("not_ready", "the node was not ready before the deadline; nothing was applied")
        return FalconQError("overloaded", "earlier work took longer than the deadline; nothing was applied")

    def _forget_waiting(self, waiter: Waiter) -> None:
        if waiter in self._waiting:
            del self._waiting[waiter]
            self._waiting_bytes -= waiter.size_bytes

    # Commands.

    def batch_waiting(self) -> None:
        """Batches waiting operations into commands, up to the limits on outstanding commands and their bytes."""
        if self._is_held:
            return
        limits = self._limits
        while (
            self._waiting
            and self._epoch
            and len(self._outstanding) < limits.outstanding_commands_max
            and self._outstanding_bytes < limits.outstanding_bytes_max
        ):
            self._batch_one()

    def partitions_changed(self, topic: str | None = None) -> None:
        """Chooses new partitions for the waiting appends of this topic, or of all topics if it is None.

        Appends that are already in commands and used the old number of partitions will be refused and proposed again.
        To keep the order, no new command is made until those commands are applied.
        """
        for waiter in self._waiting:
            if topic is None or waiter.operation.topic == topic:
                self._route(waiter)
        if any(self._is_stale(waiter) for outstanding in self._outstanding for waiter in _live(outstanding)):
            self._held_up_to = self._next_sequence - 1

    def _is_stale(self, waiter: Waiter) -> bool:
        return is_stale(waiter.operation, partitions_in(self._config_of(waiter.operation.topic)))

    def _route(self, waiter: Waiter) -> None:
        if not waiter.keeps_route and self._is_stale(waiter):
            partitions = partitions_in(self._config_of(waiter.operation.topic))
            waiter.operation = rerouted(waiter.operation, partitions) or waiter.operation

    def _wait_again(self, waiters: Sequence[Waiter]) -> None:
        """Requeues operations that were certainly not applied, in their order and ahead of all that wait."""
        wanted = [waiter for waiter in waiters if not waiter.is_over and not waiter.is_cancelled]
        for waiter in reversed(wanted):
            waiter.is_sequenced = False
            self._route(waiter)
            self._waiting[waiter] = None
            self._waiting.move_to_end(waiter, last=False)
            self._waiting_bytes += waiter.size_bytes
        for waiter in waiters:
            if waiter.is_cancelled and not waiter.is_over:
                self._deadlines.remove(waiter, waiter.deadline_ms)
                waiter.finish(
                    ProposalResult(FalconQError("not_ready", "the request was given up; nothing was applied"))
                )

    def _release_misrouted(self) -> None:
        if self._misrouted and not self._is_held:
            misrouted, self._misrouted = self._misrouted, []
            self._wait_again(misrouted)

    @property
    def _is_held(self) -> bool:
        return bool(self._outstanding) and self.lowest_outstanding <= self._held_up_to

    def _batch_one(self) -> None:
        now_ms, made_ns = self._clock.monotonic_ms(), self._clock.monotonic_ns()
        self._last_wait_ms = now_ms - next(iter(self._waiting)).submitted_ms
        waiters = self._take()
        operations = batch_operations(
            waiters,
            self._limits,
            log_time_ms=self._raft.log_time_ms(),
            now_ms=now_ms,
            may_delay_many=self._may_delay_many,
        )
        command = Command(self._raft.node_id, self._epoch, self._next_sequence, [o.operation for o in operations])
        encoded = encode_command(command)
        may_precede_write = all(waiter.may_precede_write for waiter in waiters)
        self._outstanding.append(_Outstanding(self._next_sequence, encoded, operations, made_ns, may_precede_write))
        self._outstanding_bytes += len(encoded)
        self._next_sequence += 1
        self._metrics.command_count += 1
        self._metrics.operation_count += sum(1 for operation in operations if operation.waiters)

    def _take(self) -> list[Waiter]:
        """Takes the oldest waiting operations that fit into one command, and at least one.

        An operation that changes a topic gets a command of its own. Otherwise it could remove the messages of a pull in
        the same command, which are read only after the whole command is applied (P13). Those reads block the event
        loop, so the pulls of a command together read only about as much as one pull may.
        """
        limits = self._limits
        taken: list[Waiter] = []
        keys = KeyCount()
        size = read_bytes = 0
        has_several = len(self._waiting) > 1
        while self._waiting and len(taken) < limits.command_operations_max:
            waiter = next(iter(self._waiting))
            is_alone = waiter.operation.travels_alone
            read_bytes += waiter.read_bytes
            if taken and (is_alone or read_bytes > limits.pull_bytes_max):
                break
            size += waiter.size_bytes
            if has_several:
                keys.add(waiter.operation, waiter.partitions)
            if taken and (size > limits.command_bytes_max or keys.count > limits.command_keys_max):
                break
            self._waiting.popitem(last=False)
            self._waiting_bytes -= waiter.size_bytes
            waiter.is_sequenced = True
            taken.append(waiter)
            if is_alone:
                break
        return taken

    def unsent(self) -> Iterator[tuple[int, bytes]]:
        """Yields each (sequence, command) that was not sent since the last rewind, in order, and marks it as sent."""
        # Applied commands are no longer stored, so the loop below would silently skip them.
        assert self._next_to_send >= self.lowest_outstanding, "the next command to send is behind the outstanding ones"
        for outstanding in self._outstanding:
            if outstanding.sequence >= self._next_to_send:
                self._next_to_send = outstanding.sequence + 1
                yield outstanding.sequence, outstanding.command

    def rewind(self, sequence: int) -> None:
        """Resends from this sequence on, or from the lowest outstanding one if that is higher."""
        self._next_to_send = min(max(sequence, self.lowest_outstanding), self._next_sequence)

    def may_precede_write(self, sequence: int) -> bool:
        """Whether all callbacks that `applied` would run for this command may precede the store's write."""
        if not self._outstanding or self._misrouted:
            return False
        oldest = self._outstanding[0]
        return oldest.sequence == sequence and oldest.may_precede_write

    def applied(self, sequence: int, index: int, results: Sequence[Result]) -> None:
        """Gives each waiter of the applied command with this sequence its result, in order."""
        if not self._outstanding or self._outstanding[0].sequence != sequence:
            return
        outstanding = self._outstanding.popleft()
        self.recent.applied(index, outstanding.made_ns)
        self._outstanding_bytes -= len(outstanding.command)
        self._next_to_send = max(self._next_to_send, self.lowest_outstanding)
        if len(results) != len(outstanding.operations):
            # The leader could not decode the command's operations, so there is one refusal for all of them.
            results = [results[0]] * len(outstanding.operations)
        for batched, result in zip(outstanding.operations, results, strict=True):
            if isinstance(result, Refused) and result.code == PARTITIONS_CHANGED and self._take_back(batched):
                continue
            self._report(batched, result, index)
        self._release_misrouted()

    def _take_back(self, batched: BatchedOperation) -> bool:
        """Keeps single messages that were refused because their topic gained partitions, to propose them again.

        Returns False if the proposer can't choose new partitions for them. The submitter then gets the refusal.
        """
        live = [waiter for waiter in batched.waiters if not waiter.is_over]
        if any(waiter.keeps_route or rerouted(waiter.operation, 1) is None for waiter in live):
            return False
        for waiter in live:
            waiter.is_sequenced = False
        self._misrouted += live
        self._held_up_to = self._next_sequence - 1
        return True

    def _report(self, batched: BatchedOperation, result: Result, index: int) -> None:
        for position, waiter in enumerate(batched.waiters):
            if waiter.is_over:
                continue
            self._deadlines.remove(waiter, waiter.deadline_ms)
            own = part_of(result, position) if isinstance(result, Appended) and len(batched.waiters) > 1 else result
            waiter.finish(ProposalResult(own, index))
        self._metrics.count_appended(result, self._config_of)

    # Epochs.

    def snapshot_skipped(self, last_sequence: int) -> None:
        """Ends the commands up to this sequence, which a snapshot contains. They were applied with unknown results."""
        self._end_as_unknown(last_sequence, SKIPPED)

    def _end_as_unknown(self, last_sequence: int, why: str) -> None:
        while self._outstanding and self._outstanding[0].sequence <= last_sequence:
            outstanding = self._outstanding.popleft()
            self._outstanding_bytes -= len(outstanding.command)
            for waiter in _live(outstanding):
                self._deadlines.remove(waiter, waiter.deadline_ms)
                self._metrics.unknown_outcome_count += 1
                waiter.finish(ProposalResult(_unknown(why)))
        self._next_to_send = max(self._next_to_send, self.lowest_outstanding)
        self._release_misrouted()

    def abandon_epoch(self, why: str) -> None:
        """Ends the outstanding commands with an unknown outcome. The next command needs a new epoch."""
        if self._outstanding:
            self._end_as_unknown(self._outstanding[-1].sequence, why)
        self._epoch = 0

    def epoch_ended(self) -> None:
        """Requeues the outstanding operations ahead of later ones. They were not applied, and no longer can be."""
        unapplied = [waiter for outstanding in self._outstanding for waiter in _live(outstanding)]
        self._metrics.resubmitted_count += sum(not waiter.is_cancelled for waiter in unapplied)
        self._outstanding.clear()
        self._outstanding_bytes = 0
        self._epoch = self._held_up_to = 0
        self._next_to_send = self._next_sequence
        misrouted, self._misrouted = self._misrouted, []
        self._wait_again([*misrouted, *unapplied])

    def begin_epoch(self, epoch: int) -> None:
        """Starts the session with this number. Its commands are numbered from 1."""
        assert not self._outstanding
        self._epoch = epoch
        self._next_sequence = self._next_to_send = 1

    def stop(self) -> None:
        """Ends every waiter. Operations that are in a command have an unknown outcome; the others were not applied."""
        for outstanding in self._outstanding:
            for waiter in _live(outstanding):
                waiter.finish(ProposalResult(_unknown("the node stops")))
        self._outstanding.clear()
        self._outstanding_bytes = 0
        self.refuse_waiting(lambda: FalconQError("not_ready", "the node stops; nothing was applied"))
        self._deadlines.clear()


def _live(outstanding: _Outstanding) -> list[Waiter]:
    return [waiter for batched in outstanding.operations for waiter in batched.waiters if not waiter.is_over]


def _unknown(why: str) -> FalconQError:
    message = f"{why}: it is not known whether the request takes effect; look before you repeat it"
    return FalconQError("unknown_outcome", message)
