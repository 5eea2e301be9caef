"""How far one message is from its next delivery: what it waits for, and how many messages go before it.

Rules:
- It is derived from counters, messages in flight and key queues; no message is read.
- An answer counts over a bounded number of levels and messages in flight; beyond that the count is None, not a guess.
"""

from collections.abc import Iterable
from operator import attrgetter

import msgspec

from falconq_cluster.server.machine.commands.consumers import Ordering
from falconq_cluster.server.machine.delivery.key_index import current_index, is_keyed
from falconq_cluster.server.machine.delivery.key_queues import KeyQueues, key_hash
from falconq_cluster.server.machine.delivery.rates import total_allowed
from falconq_cluster.server.machine.delivery.retries import unsettled
from falconq_cluster.server.machine.delivery.taken import TakenBits
from falconq_cluster.server.machine.state.key_store import KeyStore
from falconq_cluster.server.machine.state.leases_in_flight import InFlightMessage, Phase
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState
from falconq_cluster.server.machine.stored_settings import NO_FAIRNESS, WEIGHTED
from falconq_cluster.server.machine.views.keys import WaitsFor, position_in_turn
from falconq_cluster.server.machine.views.pauses import PauseView, PauseViews
from falconq_cluster.server.storage.store import Reader

RETURNED_MAX = 1_000
"""If a consumer has more messages in flight than this, a redelivery's place in the queue is not counted."""
COUNTED_MAX = 10_000
"""The budget for finding one message's place in the queues of all its consumers, which takes about 3 ms.

Looking at one level of a partition, or at one message in flight, costs 1.
"""
CONSUMER_COST = 10
"""What each consumer costs from the budget `COUNTED_MAX`, in addition to the levels that are looked at."""
KEY_QUEUES_COST = 500
"""What finding a message in a consumer's key queues costs from the budget `COUNTED_MAX`."""


class MessagePosition(msgspec.Struct, frozen=True, gc=False):
    """The position of a message in its topic."""

    partition: int
    level: int
    offset: int
    """-1 while it is delayed."""


class Wait(msgspec.Struct, frozen=True, gc=False):
    """The place of a ready message in a consumer's queue."""

    ahead: int | None = None
    """The number of messages that go before it if no new ones arrive, or None if there are too many to count.

    It includes messages that will be skipped. In the message's own level, only its own partition counts.
    """
    waits_for: WaitsFor | None = None
    """What else holds the message back, such as its key's turn, a rate or a pause. It is None if nothing does."""
    pause: PauseView | None = None


class Waits:
    """Finds one message in the queues of its consumers, at one time."""

    def __init__(
        self,
        state: State,
        reader: Reader,
        topic: TopicState,
        position: MessagePosition,
        *,
        key: str | None,
        before_count: int,
        pauses: PauseViews,
    ) -> None:
        self._state, self._topic, self._key = state, topic, key
        self._store = KeyStore(reader)
        self._position = position
        self._before_count = before_count
        """Number of messages that ever entered its level before it."""
        self._pauses, self._elapsed_ms = pauses, pauses.elapsed_ms
        self._counted_left = COUNTED_MAX

    def of(self, consumer: ConsumerState) -> Wait:
        """Returns the message's wait for this consumer, for which it must be ready."""
        if pause := self._pauses.of_consumer(consumer) or self._pauses.of_key(self._topic, consumer, self._key):
            return Wait(None, "pause", pause)
        held = unsettled(self._store.rows, self._topic, consumer, self._position.partition, self._position.offset)
        if held is not None:
            return Wait(self._ahead_of_held(consumer, held), self._held_for(consumer, held))
        waits_for, ahead = self._waiting(consumer)
        return Wait(ahead, waits_for)

    def shortest(self, consumers: Iterable[ConsumerState]) -> Wait:
        """Returns the wait with the smallest `ahead`, or the first one for which that can't be counted."""
        found: list[Wait] = []
        for consumer in consumers:
            if (wait := self.of(consumer)).ahead is None:
                return wait
            found.append(wait)
        return min(found, key=attrgetter("ahead"))

    def of_new_consumer(self) -> Wait:
        """Returns the wait for a future consumer, which starts at the oldest message."""
        if self._topic.fairness != NO_FAIRNESS:
            return Wait(None, "turn")
        position, partitions = self._position, self._topic.partitions
        ahead = self._before_count - partitions[position.partition].levels[position.level].trimmed_count
        if self._topic.config.scheduler.policy != WEIGHTED:
            ahead += sum(level.retained_count for p in partitions for level in p.levels[position.level + 1 :])
        return Wait(ahead)

    def _held_for(self, consumer: ConsumerState, held: InFlightMessage) -> WaitsFor | None:
        """Returns what holds back this message, which was delivered before and is due again."""
        if held.is_held_back:
            return "key_order"
        index = current_index(self._state, self._topic, consumer)
        if index is None or index.ordering is Ordering.PARTITION:
            return None
        queues = KeyQueues(self._store, self._topic, consumer, index)
        entry = queues.entry(key_hash(None if self._key is None else self._key.encode()))
        if entry.is_throttled:
            return "key_rate"
        has_place = queues.may_retry(entry.key) if held.is_stored else queues.may_return(entry.key)
        return None if has_place else "key_limit"

    def _ahead_of_held(self, consumer: ConsumerState, held: InFlightMessage) -> int | None:
        if held.is_stored or consumer.retries:
            return None
        if held.phase is not Phase.READY or len(consumer.in_flight) > RETURNED_MAX:
            return None
        urgent_count = self._urgent_count(consumer, held.row.priority)
        if urgent_count is None or self._counted_left < len(consumer.in_flight):
            return None
        self._counted_left -= len(consumer.in_flight)
        others = (other for other in consumer.in_flight if other.phase is Phase.READY)
        rank = not held.row.is_released, held.entry
        return urgent_count + sum(
            other.row.priority == held.row.priority and (not other.row.is_released, other.entry) < rank
            for other in others
        )

    def _waiting(self, consumer: ConsumerState) -> tuple[WaitsFor | None, int | None]:
        """What this undelivered message waits for, and the number of messages before it."""
        position = self._position
        urgent_count = self._urgent_count(consumer, position.level)
        waits_for, count = self._waiting_in_level(consumer) if urgent_count is not None else (None, None)
        if waits_for in (None, "turn") and not total_allowed(consumer, self._elapsed_ms):
            waits_for = "rate"
        if urgent_count is None or count is None:
            return waits_for, None
        return waits_for, urgent_count + consumer.in_flight.ready_count(position.level) + count

    def _waiting_in_level(self, consumer: ConsumerState) -> tuple[WaitsFor | None, int | None]:
        position, topic = self._position, self._topic
        if not is_keyed(self._state, topic, consumer):
            partition = topic.partitions[position.partition]
            cursor = consumer.cursors_of(partition)[position.level]
            # The difference from the cursor is too high if messages between it and this one were removed, so the number
            # of the other undelivered messages caps it.
            count = min(
                self._before_count - cursor.delivered_count, cursor.left_count(partition.levels[position.level]) - 1
            )
            return None, None if cursor.taken_count else max(count, 0)
        index = current_index(self._state, topic, consumer)
        if index is None or self._counted_left < KEY_QUEUES_COST:
            return "turn", None
        self._counted_left -= KEY_QUEUES_COST
        queues = KeyQueues(self._store, topic, consumer, index)
        return position_in_turn(queues, self._key, position.partition, position.level, position.offset)

    def _urgent_count(self, consumer: ConsumerState, level: int) -> int | None:
        """Messages of more urgent levels, which go first unless levels are weighted; None if too many to count."""
        levels_count = len(self._topic.config.levels)
        is_weighted = self._topic.config.scheduler.policy == WEIGHTED
        counted = CONSUMER_COST + (0 if is_weighted else len(self._topic.partitions) * (levels_count - level))
        if self._counted_left < counted:
            return None
        self._counted_left -= counted
        if is_weighted:
            return 0
        count = sum(consumer.in_flight.ready_count(number) for number in range(level + 1, levels_count))
        for partition in self._topic.partitions:
            cursors = consumer.cursors_of(partition)
            for state, cursor in zip(partition.levels[level + 1 :], cursors[level + 1 :], strict=True):
                count += cursor.left_count(state)
        return count


def has_passed(
    store: KeyStore, topic: TopicState, consumer: ConsumerState, position: MessagePosition, before_count: int
) -> bool:
    """Whether the consumer has received or skipped this retained message.

    `before_count` is the number of messages that entered its level before it.
    """
    # The cursor is read without moving it past trimmed messages, which would not change the result.
    cursors = consumer.cursors.get(position.partition, [])
    if len(cursors) <= position.level:
        return False
    cursor = cursors[position.level]
    if cursor.next_offset > position.offset or not cursor.taken_count:
        return cursor.next_offset > position.offset
    level = topic.partitions[position.partition].levels[position.level]
    return bool(TakenBits(store, consumer, level, cursor).read(before_count, 1))
