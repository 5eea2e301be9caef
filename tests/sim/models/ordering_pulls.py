"""Checks one pull of the ordering model, message by message. `ordering_state` defines queues and lanes.

A delivered message must be the first of its queue, and its lane must have nothing in flight. The scheduling policy must
not prefer another message that is certainly deliverable.

The model allows the machine some freedom. With the ordering `key`, a message in a newly added partition is certainly
deliverable only after all messages of its level from before the addition, but it may come earlier (rule P16 of
docs/internals/protocol.md). The work of one entry is bounded, so an ordered pull may leave a deliverable message
behind, but only for a bounded number of pulls (P12).
"""

from dataclasses import dataclass
from math import gcd

from falconq_cluster.server.machine.commands.consumers import Ordering
from falconq_cluster.server.machine.machine import DEFAULT_LIMITS
from falconq_cluster.server.machine.stored_settings import AGED, WEIGHTED
from tests.sim.models.ordering_state import Consumer, Held, Lane, Message, Position, Topic
from tests.sim.world.moment import Moment
from tests.sim.world.time import Violation

STARVED_PULLS_MAX = 2
SKIPPED_PER_PULL = 50
"""A pull skips at least this many blocked messages, unless another pull in its entry uses up the budget."""


@dataclass(frozen=True, slots=True)
class Waiting:
    """A message that can be delivered now. It is fresh if it has never been delivered."""

    priority: int
    since_ms: int
    position: Position
    is_fresh: bool
    size: int
    has_failed: bool = False
    is_released: bool = False

    @property
    def rank(self) -> tuple[bool, int, Position]:
        return not self.is_released, self.since_ms, self.position


class Giving:
    """Checks one pull, message by message."""

    def __init__(
        self,
        topic: Topic,
        consumer: Consumer,
        now: Moment,
        *,
        bytes_max: int,
        partition: int = -1,
        level_min: int = 0,
        has_returned: bool = True,
    ) -> None:
        self._topic, self._consumer, self._now = topic, consumer, now
        self._partition, self._level_min, self._has_returned = partition, level_min, has_returned
        self._bytes_max = bytes_max
        self._bytes = 0
        self._count = 0
        self._is_ordered = consumer.config.ordering is not Ordering.NONE
        self._slack_ms = now.drift if self._is_ordered else 0
        """Blocked messages are ordered by elapsed time, from which log time may have drifted by this much."""
        self._busy_lanes: set[Lane] = {consumer.order_key(held.message) for held in consumer.held.values()}
        self._closed: set[tuple[int, int]] = set()
        if consumer.config.ordering is Ordering.KEY:
            self._find_blocked_additions()

    def _find_blocked_additions(self) -> None:
        """Finds the levels that still have pending messages from before partitions were added."""
        consumer, levels = self._consumer, range(len(self._topic.config.levels))
        unknown = {(first, level) for first in self._topic.additions for level in levels} - consumer.opened
        if unknown:
            self._closed = {
                (first, level)
                for first, level in unknown
                for message in consumer.to_come()
                if message.level == level and message.offset < self._topic.additions[first].get(message.partition, 0)
            }
            consumer.opened |= unknown - self._closed

    def give(self, position: Position, level: int) -> Held | None:
        """Checks and records one delivery, and returns the message's previous state if it is a redelivery."""
        message = self._topic.by_position[position]
        if message.level != level:
            raise Violation(f"{message} is delivered with the wrong level {level}")
        held = self._consumer.held.get(position)
        if held is not None:
            self._redeliver(held)
        else:
            self._deliver_fresh(message)
        self._count += 1
        self._bytes += message.size
        if self._count > 1 and self._bytes > self._bytes_max:
            raise Violation(f"{self._count} messages with {self._bytes} bytes exceed the limit of {self._bytes_max}")
        return held

    def _redeliver(self, held: Held) -> None:
        if not (self._has_returned and held.is_ready(self._now.elapsed) and held.priority >= self._level_min):
            raise Violation(f"{held} must not be redelivered by this pull")
        self._check_policy(self._again(held))
        if held.has_failed:
            self._consumer.again.add(held.priority)
        del self._consumer.held[held.message.position]

    def _deliver_fresh(self, message: Message) -> None:
        consumer, order_key = self._consumer, self._consumer.order_key(message)
        queue = consumer.queues.get(consumer.queue_name(message))
        if queue is None or queue[0] is not message:
            raise Violation(f"{message} is delivered out of order; the next message is {queue and queue[0]}")
        if order_key is not None and order_key in self._busy_lanes:
            raise Violation(f"{message} is delivered while {order_key} is in flight: {list(consumer.held.values())}")
        if message.level < self._level_min or self._partition not in (-1, message.partition):
            raise Violation(f"{message} is outside the levels or the partition that the pull requested")
        self._check_policy(Waiting(message.level, message.stamp_ms, message.position, is_fresh=True, size=message.size))
        consumer.take(message)
        consumer.again.discard(message.level)
        self._busy_lanes.add(order_key)

    def expect_end(self, count_max: int) -> None:
        """Checks that the pull stayed within its limits, and left behind only what it may. Raises Violation."""
        if self._count > count_max:
            raise Violation(f"the pull delivered {self._count} of at most {count_max}")
        heads = self._heads()
        sizes = [head.size for head in heads] + [waiting.size for waiting in self._returned()]
        is_out_of_room = self._count > 0 and any(self._bytes + size > self._bytes_max for size in sizes)
        if self._count == count_max:
            return
        left = self._deliverable()
        if is_out_of_room:
            # A weighted round ends when all waiting levels have used their shares, even if nothing more fits.
            self._with_a_share({waiting.priority for waiting in left})
            return
        if left and not self._is_ordered:
            raise Violation(f"the pull delivered {self._count} of at most {count_max}; deliverable: {left}")
        if any(not waiting.is_fresh and not self._may_end_above(waiting.priority) for waiting in left):
            raise Violation(
                f"the pull delivered {self._count} of at most {count_max}, and left out redeliveries: {left}"
            )
        self._check_starvation({head.level for head in heads})

    def _may_end_above(self, priority: int) -> bool:
        """Returns whether skipping blocked messages that are more urgent or overdue could use up the budget (P12)."""
        queues = self._consumer.queues.items()
        waiting = (message for (_, key, _), queue in queues if key in self._busy_lanes for message in queue)
        count = sum(message.level > priority or self._is_overdue(message) for message in waiting)
        return count > DEFAULT_LIMITS.blocked_max

    def _is_overdue(self, message: Message) -> bool:
        waiting = Waiting(message.level, message.stamp_ms, message.position, is_fresh=True, size=message.size)
        return self._topic.config.scheduler.policy == AGED and self._overdue_ms(waiting, 0) is not None

    def _check_starvation(self, levels: set[int]) -> None:
        consumer = self._consumer
        bound = (
            STARVED_PULLS_MAX + len(self._topic.additions) + sum(map(len, consumer.queues.values())) // SKIPPED_PER_PULL
        )
        for level in range(self._level_min, len(self._topic.config.levels)):
            consumer.hungry[level] = consumer.hungry.get(level, 0) + 1 if level in levels else 0
            if consumer.hungry[level] > bound:
                raise Violation(f"level {level} was starved for more than {bound} pulls: {self._heads()}")

    # Finding the deliverable messages.

    def _heads(self) -> list[Message]:
        """Returns the first message of each queue whose lane has nothing in flight."""
        return [
            queue[0]
            for (level, order_key, partition), queue in self._consumer.queues.items()
            if level >= self._level_min
            and (order_key is None or order_key not in self._busy_lanes)
            and self._partition in (-1, partition)
        ]

    def _returned(self) -> list[Waiting]:
        if not self._has_returned:
            return []
        return [
            self._again(held)
            for held in self._consumer.held.values()
            if held.priority >= self._level_min and held.is_ready(self._now.elapsed)
        ]

    def _again(self, held: Held) -> Waiting:
        message, since_ms = held.message, held.ready_ms + self._now.ahead
        return Waiting(
            held.priority, since_ms, message.position, False, message.size, held.has_failed, held.is_released
        )

    def _deliverable(self) -> list[Waiting]:
        """Returns the messages that the machine must regard as deliverable."""
        heads = self._heads()
        if self._is_ordered:
            best: dict[Lane, int] = {}
            for level, order_key, _ in self._consumer.queues:
                best[order_key] = max(level, best.get(order_key, 0))
            heads = [head for head in heads if self._is_deliverable(head, best)]
        fresh = [Waiting(head.level, head.stamp_ms, head.position, is_fresh=True, size=head.size) for head in heads]
        return fresh + self._returned()

    def _is_deliverable(self, head: Message, best: dict[Lane, int]) -> bool:
        order_key = self._consumer.order_key(head)
        if order_key is not None and best[order_key] > head.level:
            # A more urgent message of the same lane may block it.
            return False
        first = max((first for first in self._topic.additions if first <= head.partition), default=None)
        return first is None or (first, head.level) not in self._closed

    # The scheduling policy.

    def _check_policy(self, given: Waiting) -> None:
        """Checks that the scheduling policy allows this message to go next."""
        deliverable = self._deliverable()
        policy = self._topic.config.scheduler.policy
        if policy == AGED:
            overdue = [
                since for waiting in deliverable if (since := self._overdue_ms(waiting, -self._slack_ms)) is not None
            ]
            mine = self._overdue_ms(given, self._slack_ms)
            if overdue or mine is not None:
                if mine is None or any(other + self._slack_ms < mine for other in overdue):
                    raise Violation(f"{given} is delivered before a message that is more overdue: {deliverable}")
                return
        levels = {waiting.priority for waiting in deliverable} | {given.priority}
        if policy == WEIGHTED:
            levels = self._with_a_share(levels)
        if given.priority != max(levels):
            raise Violation(
                f"{given} is delivered before level {max(levels)}, against the policy {policy}: {deliverable}"
            )
        self._consumer.served[given.priority] += 1
        rivals = [waiting for waiting in deliverable if waiting.priority == given.priority]
        is_turn_of_fresh = not self._is_ordered and given.priority in self._consumer.again
        returned = min((w for w in rivals if not w.is_fresh), key=lambda w: w.rank, default=None)
        if given.is_fresh and returned is not None and not self._is_ordered:
            is_out_of_turn = not (is_turn_of_fresh and returned.has_failed)
        else:
            is_out_of_turn = is_turn_of_fresh and given.has_failed and any(waiting.is_fresh for waiting in rivals)
        if is_out_of_turn:
            raise Violation(f"{given} is delivered out of turn: {deliverable}")
        for waiting in rivals:
            if waiting.is_fresh or (given.is_fresh and not self._is_ordered):
                continue
            if waiting.has_failed and self._is_ordered:
                continue  # It waits for the turn of its key.
            # A message that was blocked by ordering is queued among the redeliveries, by its time.
            slack_ms = self._slack_ms if given.is_fresh else 0
            if (not waiting.is_released, waiting.since_ms + slack_ms, waiting.position) < given.rank:
                raise Violation(f"{given} is delivered before an earlier redelivery of its level: {deliverable}")

    def _with_a_share(self, levels: set[int]) -> set[int]:
        served, weights = self._consumer.served, dict(self._topic.config.scheduler.weights)
        shares = [weights.get(name, 1) for name in self._topic.config.levels]
        shares = [share // gcd(*shares) for share in shares]
        if all(served[level] >= shares[level] for level in levels):
            served[:] = [0] * len(served)
        return {level for level in levels if served[level] < shares[level]}

    def _overdue_ms(self, waiting: Waiting, slack_ms: int) -> int | None:
        """Returns the time at which the message became overdue, or None if it is not overdue at now + `slack_ms`."""
        limit_ms = self._topic.limit_ms(waiting.priority)
        if limit_ms is None or waiting.since_ms + limit_ms > self._now.log + slack_ms:
            return None
        return waiting.since_ms + limit_ms
