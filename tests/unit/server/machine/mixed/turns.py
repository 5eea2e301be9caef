"""Checks fairness: no key gets a second turn while another key of its level has been waiting since the first."""

from falconq_cluster.server.machine.commands.consumers import Ordering
from falconq_cluster.server.machine.delivery.key_limits import delays_keys
from falconq_cluster.server.machine.limits import MachineLimits
from falconq_cluster.server.machine.stored_settings import BY_KEY


class Turns:
    """The turns of one consumer. The model calls `forget` after anything that may rightly change their order."""

    def __init__(self):
        self._passed_by = {}
        """By (level, key), the keys that have had a turn while it waited."""
        self._open = {}
        """By level, the key of the last turn, and how many more messages that turn may have."""
        self._index_number = 0

    def forget(self):
        self._passed_by.clear()

    def forget_if_indexing_is_slow(self, limits):
        """A `LeaseEach` may choose several times, and with small limits only its last choice has a complete index."""
        usual = MachineLimits()
        if (limits.index_reads_max, limits.index_rows_max) != (usual.index_reads_max, usual.index_rows_max):
            self.forget()

    def begin_pull(self, tx, topic, consumer):
        """Returns whether the pull that was just applied had to be fair. Both arguments are the machine's states."""
        index = consumer.key_index
        is_indexed = index is not None and not any(
            cursor.unindexed_count(topic.partitions[number].levels[level])
            for number, cursors in consumer.cursors.items()
            for level, cursor in enumerate(cursors)
        )
        is_fair = (
            is_indexed
            and topic.fairness.policy == BY_KEY
            and not topic.fairness.in_flight_per_key_max
            and not topic.key_limit_count
            and consumer.batch_size == 1
            and not delays_keys(topic, consumer)
            and consumer.config.ordering is Ordering.NONE
            # A receive spends a key's turn on each message that it moves to the dead-letter queue.
            and not (topic.is_queue(consumer.name) and topic.sqs.config.dead_letter_topic)
            # With fewer steps, a key may spend its turn on skipping messages that are gone.
            and tx.limits.key_steps_max == MachineLimits().key_steps_max
            and tx.limits.skip_steps_max == MachineLimits().skip_steps_max
        )
        if not is_fair or index.number != self._index_number:
            self.forget()
            self._index_number = index.number if is_fair else 0
        return is_fair

    def note_turn(self, message):
        """Notes that the message's key has had a turn, in whichever level the message counts by now."""
        self._passed_by = {queue: keys for queue, keys in self._passed_by.items() if queue[1] != message.key}

    def take(self, message, waiting, turn_count):
        """Notes the turn of the message's key. `waiting` has the other messages that the pull could have taken."""
        key, left_count = self._open.get(message.level, (None, 0))
        if key == message.key and left_count > 0:
            self._open[message.level] = key, left_count - 1
            return
        self._open[message.level] = message.key, turn_count - 1
        queues = dict.fromkeys((each.level, each.key) for each in waiting if each.level == message.level)
        queues.pop((message.level, message.key), None)
        self._passed_by.pop((message.level, message.key), None)
        for queue in queues:
            passed_by = self._passed_by.setdefault(queue, set())
            assert message.key not in passed_by, f"{message} has a second turn before the key {queue[1]} has one"
            passed_by.add(message.key)
