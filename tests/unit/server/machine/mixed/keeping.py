"""The rule of what a topic keeps, as the manual states it for cluster version 14. It uses none of the product's code.

- A message that a consumer has not finished leaves for age or size only if somebody has named a `drop-*` overflow.
- A log keeps a finished message until it is old, or until the topic or the disks need room.
- A topic with exactly the old default drops nothing, although it may still show `drop-oldest`. Other topics keep the
  overflow that they had.
- A topic with `retention.acked` and `reject` is a work queue, and a pull creates only its first consumer.
"""

from typing import NamedTuple

from falconq_cluster.server.machine.commands.deliver import LeaseEach, LeasePull, OpenStream, Pull
from falconq_cluster.server.machine.commands.directory import DirectoryOperation
from falconq_cluster.server.machine.commands.topics import NeedRoom, SetTopic, TopicSet
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, REJECT, Retention
from falconq_cluster.server.machine.versions import KEPT_LETTERS_VERSION, KEPT_MESSAGES_VERSION

TWO_WEEKS_MS = 14 * 86_400_000


class Sizes(NamedTuple):
    """What a topic holds."""

    count: int = 0
    message_bytes: int = 0
    delayed_bytes: int = 0
    outcome_bytes: int = 0


def has_old_default(config):
    return config.overflow == DROP_OLDEST and config.retention == Retention(ms=TWO_WEEKS_MS)


def is_log(config):
    """Whether the topic keeps finished messages, and gives them up when room is needed."""
    return not config.retention.acked and config.retention != Retention()


def is_work_queue(config):
    return config.retention.acked and config.overflow == REJECT


def is_finished(topic, message):
    consumers = topic.consumers.values()
    return bool(consumers) and not any(message in each.waiting or message in each.in_flight for each in consumers)


def sizes_of(state):
    return Sizes(state.retained_count, state.retained_bytes, state.delayed_bytes, state.outcomes.size_bytes)


def is_crowded(state, sizes):
    """Whether a topic that holds this much exceeds three quarters of its retention or its quota."""
    retention, size = state.config.retention, sizes.message_bytes + sizes.outcome_bytes
    return (
        0 < retention.messages * 0.75 < sizes.count
        or 0 < retention.bytes * 0.75 < size
        or 0 < state.quotas.stored_bytes * 0.75 < size + sizes.delayed_bytes
    )


class Keeping:
    """Follows who has chosen to drop messages, and for which topics the present entry needs room."""

    def __init__(self):
        self._tx = None
        self._is_in_force = False
        self._short_of_room = ()

    def follow(self, tx, operation, result, topics):
        """Sees an operation before the model judges what it has removed."""
        if tx is not self._tx:
            self._tx, self._short_of_room = tx, ()
        if isinstance(operation, NeedRoom):
            self._short_of_room = operation.topics
        self._is_in_force = tx.state.cluster.version >= KEPT_MESSAGES_VERSION
        for topic in topics.values():
            is_set = isinstance(operation, SetTopic) and isinstance(result, TopicSet)
            self._follow_overflow(topic, operation, is_set=is_set and operation.topic == topic.state.name)

    def _follow_overflow(self, topic, operation, *, is_set):
        state, config = topic.state, topic.state.config
        drops, is_sqs = config.overflow != REJECT, state.sqs is not None and state.sqs.owns_topic
        if not self._is_in_force:
            topic.may_drop = drops and (is_sqs or not has_old_default(config))
            return
        if is_set and operation.given.overflow is not None:
            topic.may_drop = operation.given.overflow != REJECT
        elif topic.may_drop is None and isinstance(operation, DirectoryOperation):
            topic.may_drop = drops and (is_sqs or state.drops_by_choice or not has_old_default(config))
        elif topic.may_drop is None:
            topic.may_drop = is_sqs
            assert drops == is_sqs, f"the new topic {state.name} has the overflow {config.overflow}"
        # A dead-letter topic that has the old overflow and no limits has never been able to drop anything.
        has_unused_overflow = config.overflow == DROP_OLDEST and config.retention == Retention()
        is_old_holder = state.is_dead_letters and has_unused_overflow and not state.drops_by_choice
        if is_old_holder and not is_sqs and self._tx.state.cluster.version >= KEPT_LETTERS_VERSION:
            topic.may_drop = False
        awaits_conversion = (has_old_default(config) or is_old_holder) and not topic.may_drop
        assert drops == topic.may_drop or awaits_conversion, f"nobody gave {state.name} the overflow {config.overflow}"
        if is_set:
            assert bool(state.later.is_work_queue) == is_work_queue(config), f"{state.name} has a wrong `workQueue`"

    def check_new_consumer(self, topic, operation, others):
        is_pulled = isinstance(operation, Pull | LeasePull | LeaseEach | OpenStream)
        if self._is_in_force and is_pulled and topic.state.later.is_work_queue:
            assert not others, f"a pull has added a consumer to the work queue {topic.state.name}"

    def keeps_unfinished(self, topic):
        return self._is_in_force and not topic.may_drop

    def needs_room(self, topic):
        """Whether the topic is a log that may give up finished messages of any age in the present operation."""
        state = topic.state
        if not self._is_in_force or not is_log(state.config):
            return False
        # The removal of a message may store its outcome.
        sizes = topic.sizes._replace(outcome_bytes=max(topic.sizes.outcome_bytes, state.outcomes.size_bytes))
        return state.name in self._short_of_room or (not topic.may_drop and is_crowded(state, sizes))

    def check_removal(self, topic, messages):
        """Judges the live messages that retention has removed from a topic which keeps unfinished ones."""
        retention, name = topic.state.config.retention, topic.state.name
        unfinished = [each for each in messages if not is_finished(topic, each)]
        assert not unfinished, f"{name} names no overflow that drops, and has lost the unfinished {unfinished}"
        if not retention.acked and not self.needs_room(topic):
            young = [each for each in messages if not 0 < retention.ms <= self._tx.log_time_ms - each.stamp_ms]
            assert not young, f"the log {name} needs no room, and has lost the young {young}"
