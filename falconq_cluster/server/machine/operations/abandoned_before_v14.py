"""Decides when an unused consumer expires before cluster version 14. Nothing here changes the state.

Rules (P15):
- A consumer expires when it was not used for its `expire_after_ms`, by elapsed time, and none of its leases is open.
- The default expiry of a week must not cause repeated work, but the next pull would create an expired consumer again,
  at the topic's first message. So a consumer with that default stays while the topic keeps a message that it has
  finished.
- With `retention.acked`, an expiry makes the topic remove the messages that only the expired consumer needed. So if the
  topic has other consumers, an unused one expires only after another has worked for a week since its last use, and all
  others have settled the messages that it has finished.
- In a work queue, the default expiry does not apply, and no consumer expires while it has unfinished jobs.
- These exceptions end once a topic has more than half of the allowed consumers, so they hardly ever make it refuse a
  new one. From then on, only unfinished jobs in a work queue keep an unused consumer from expiring.
"""

from dataclasses import dataclass
from itertools import product

from falconq_cluster.server.machine.commands.consumers import EXPIRE_AFTER_MS
from falconq_cluster.server.machine.operations.abandoned import has_unfinished, is_unused
from falconq_cluster.server.machine.operations.retention import needed_by
from falconq_cluster.server.machine.state.buffered_rows import BufferedRows
from falconq_cluster.server.machine.state.levels import Cursor, LevelState
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState
from falconq_cluster.server.machine.stored_settings import LATEST
from falconq_cluster.server.machine.versions import IDLE_CONSUMERS_VERSION, KEPT_CONSUMERS_VERSION

_DRIFT_MS_MAX = 86_400_000
"""Log time and elapsed time are assumed to drift apart by less than this while a consumer is unused."""
_LevelId = tuple[int, int]


@dataclass(frozen=True, slots=True)
class ExpiryBeforeV14:
    """Decides whether consumers have expired, as of one moment."""

    state: State
    rows: BufferedRows
    log_time_ms: int
    elapsed_ms: int
    consumers_max: int

    def is_abandoned(self, topic: TopicState, consumer: ConsumerState) -> bool:
        """Whether the consumer has expired."""
        if not is_unused(self.state, consumer, self.elapsed_ms):
            return False
        may_stay = (
            self.state.cluster.version >= KEPT_CONSUMERS_VERSION
            and consumer.config.expire_after_ms == EXPIRE_AFTER_MS
            and 2 * len(topic.consumers) <= self.consumers_max
        )
        if topic.later.is_work_queue:
            return not may_stay and not has_unfinished(topic, consumer)
        if may_stay and self._awaits_others(topic, consumer):
            return False
        if not may_stay or topic.config.consumer_start == LATEST or not (ends := self._finished_ends(topic, consumer)):
            return True
        return topic.config.retention.acked and self._have_others_settled(topic, ends)

    def _awaits_others(self, topic: TopicState, consumer: ConsumerState) -> bool:
        """Whether the consumer must not expire yet, because the topic would then remove messages that only it needs.

        This applies to a topic with `retention.acked` and several consumers, until another one has worked for a week
        since this one's last use.
        """
        if not topic.config.retention.acked or self.state.cluster.version < IDLE_CONSUMERS_VERSION:
            return False
        worked_ms = (each.used_ms - max(each.resumed_ms, consumer.used_ms) for each in topic.consumers.values())
        return len(topic.consumers) > 1 and all(ms < EXPIRE_AFTER_MS for ms in worked_ms)

    def _finished_ends(self, topic: TopicState, consumer: ConsumerState) -> dict[_LevelId, int]:
        """Returns the levels that may still keep messages which the consumer has settled or skipped by a seek.

        Each level maps to the offset below which those messages lie.
        """
        # Once the cluster's clock has been set back, a message's timestamp no longer tells whether it was published
        # before the consumer's last use.
        unused_from_ms = self.log_time_ms - (self.elapsed_ms - consumer.used_ms) + _DRIFT_MS_MAX
        has_true_stamps = not self.state.clock.set_back_ms
        # If retention has removed a message that is still in flight or awaits a retry, `unsettled_count` still includes
        # it. That count must then not be compared with the number of retained messages.
        has_trimmed = any(
            topic.partitions[held.partition].levels[held.row.level].is_trimmed(held.offset)
            for held in consumer.in_flight.lowest_of_levels()
        )
        passed_count, ends = 0, {}
        for partition, cursors in sorted(consumer.cursors.items()):
            for number, cursor in enumerate(cursors):
                level = topic.partitions[partition].levels[number]
                has_trimmed = has_trimmed or (cursor.retry_count > 0 and level.is_trimmed(cursor.retry_from))
                # The leader moves an unused cursor past expired messages, which nobody would receive again.
                is_newer = has_true_stamps and level.first_ms > unused_from_ms
                if not is_newer and (count := _passed_count(cursor, level)):
                    passed_count += count
                    end = topic.partitions[partition].next_offset if cursor.taken_count else cursor.next_offset
                    ends[partition, number] = end
        return ends if passed_count > (0 if has_trimmed else consumer.unsettled_count) else {}

    def _have_others_settled(self, topic: TopicState, ends: dict[_LevelId, int]) -> bool:
        """Whether the topic has consumers that stay, and all of them have settled the messages below these offsets."""
        others = [each for each in topic.consumers.values() if not is_unused(self.state, each, self.elapsed_ms)]
        for other, ((partition, number), end) in product(others, ends.items()):
            level, cursors = topic.partitions[partition].levels[number], other.cursors.get(partition, [])
            cursor = cursors[number] if number < len(cursors) else Cursor()
            offset = max(cursor.next_offset, level.trimmed_to) if cursor.left_count(level) else end
            if needed_by(self.rows, topic, other, (partition, number), offset) < end:
                return False
        return bool(others)


def _passed_count(cursor: Cursor, level: LevelState) -> int:
    """Returns how many of the level's retained messages the consumer has received or skipped."""
    count = max(cursor.delivered_count - level.trimmed_count, 0) + cursor.taken_count
    return min(max(count - max(level.gap_count - cursor.gaps_ahead, 0), 0), level.retained_count)
