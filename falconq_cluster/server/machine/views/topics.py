"""Views of topics: settings, partitions, and what a pull would deliver.

Rules:
- An answer describes the applied index and is valid only until the next `apply`, so callers finish before it (P13).
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import msgspec

from falconq_cluster.server.machine.commands.append import Part
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.capacity import Capacity
from falconq_cluster.server.machine.commands.key_limits import KEY_LIMIT_BYTES
from falconq_cluster.server.machine.delivery.consumers import in_flight_max_of
from falconq_cluster.server.machine.delivery.key_index import current_index
from falconq_cluster.server.machine.delivery.rates import next_allowed_ms, total_allowed, waits_for_rate
from falconq_cluster.server.machine.delivery.retries import due_retry_count, next_return_ms
from falconq_cluster.server.machine.delivery.retry_index import has_unsorted
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.cluster_rows import TokenRow
from falconq_cluster.server.machine.format.flow_rows import FlowTaskRow
from falconq_cluster.server.machine.format.keys import SCHEDULE_MESSAGE, schedule_key
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.format.row_codec import decode_row
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.operations.homes import is_foreign
from falconq_cluster.server.machine.operations.topics import dead_letter_count
from falconq_cluster.server.machine.operations.work_queues import dead_letters_of
from falconq_cluster.server.machine.room.admission import refusal_of_new_work
from falconq_cluster.server.machine.room.credit import claim_of_forward
from falconq_cluster.server.machine.room.rule import Claim, TopicSizes
from falconq_cluster.server.machine.state.levels import PartitionState, first_undelivered
from falconq_cluster.server.machine.state.state import ConsumerState, State, TopicState
from falconq_cluster.server.machine.stored_settings import TopicConfig
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.views.consumers import ConsumerViews
from falconq_cluster.server.machine.views.jobs import JobViews
from falconq_cluster.server.machine.views.keys import deliverable_count
from falconq_cluster.server.machine.views.locating import Id, Locator
from falconq_cluster.server.machine.views.messages import MessageViews
from falconq_cluster.server.machine.views.quota_usage import QuotaUsage
from falconq_cluster.server.machine.views.reading import StoredMessages, partitions_of
from falconq_cluster.server.machine.views.sqs_queues import QueueViews
from falconq_cluster.server.machine.views.unique_keys import UniqueKeyViews

MANY_DELAYED = 5_000
"""A margin below the limits of delayed messages that publishes in progress can't use up.

Five nodes can each have 8 commands under way, with 122 single delayed publishes in each, which is 4,880.
"""


class TopicView(msgspec.Struct, frozen=True, gc=False):
    """A topic's settings."""

    name: str
    number: int
    created_ms: int
    config: TopicConfig
    version: int
    is_dead_letters: bool
    """It is a dead-letter topic."""
    dead_letter_count: int
    """Messages in its dead-letter topic."""
    retained_count: int
    retained_bytes: int
    """Both are totals over all levels and partitions."""
    delayed_count: int
    later: LaterTopicSettings


class PartitionView(msgspec.Struct, frozen=True, gc=False):
    """What a partition holds."""

    partition: int
    first_offset: int
    next_offset: int
    depth: list[int]
    """Retained messages, by level."""
    size_bytes: int
    """Size of the retained packed records."""
    appended: list[int]
    """Messages ever appended, by level."""


class Views(StoredMessages):
    """Reads a machine and its store."""

    def is_same_as(self, other: Views) -> bool:
        """Whether both read the same state; an installed snapshot replaces it."""
        return self._machine is other._machine and self._reader is other._reader

    @property
    def version(self) -> int:
        """The cluster version, which all members can read (P18)."""
        return self._machine.cluster.version

    @property
    def log_time_ms(self) -> int:
        """The log time of the last applied entry."""
        return self._machine.log_time_ms

    @property
    def tokens(self) -> Mapping[str, TokenRow]:
        """The access tokens by name. Each change replaces the whole mapping with a new object."""
        return self._machine.state.tokens

    @property
    def state(self) -> State:
        """The whole state, for reading only."""
        return self._machine.state

    def jobs(self, elapsed_ms: int, passed_ms: int = 0) -> JobViews:
        """The arguments are those of `JobViews`."""
        return JobViews(self._machine, elapsed_ms, passed_ms)

    def locator(self, name: str, ids: Sequence[Id]) -> Locator:
        """Begins a search for these messages. The topic must exist."""
        return Locator(self._machine, self._machine.state.topics[name], ids)

    def topics(self) -> list[str]:
        """All names, sorted, without the topics that have moved to another shard."""
        state = self._machine.state
        names = state.topics.sorted_names
        return (
            list(names) if state.directory.layout is None else [name for name in names if not is_foreign(state, name)]
        )

    def topic(self, name: str) -> TopicView | None:
        topic = self._topic(name)
        return None if topic is None else self._view(topic)

    def config(self, name: str) -> TopicConfig | None:
        """The topic's settings; None if it is unknown."""
        topic = self._topic(name)
        return None if topic is None else topic.config

    def topics_after(self, after: str, sees: Callable[[str], bool]) -> Iterator[TopicView]:
        """The topics after this name that `sees` admits, sorted by name."""
        topics = self._machine.state.topics
        names = topics.sorted_names
        positions = range(bisect_right(names, after), len(names))
        seen = (names[position] for position in positions if sees(names[position]))
        return (self._view(topics[name]) for name in seen if not is_foreign(self._machine.state, name))

    def may_delay_many(self, name: str, capacity: Capacity) -> bool:
        """Whether the topic is so far below the limits of delayed messages that pending publishes can't hit them."""
        topic, state, limits = self._topic(name), self._machine.state, self._machine.limits
        own_max = capacity.delayed_per_topic_max or limits.delayed_per_topic_max
        all_max = capacity.delayed_max or limits.delayed_max
        own_count = 0 if topic is None else topic.delayed_count
        return own_count + MANY_DELAYED <= own_max and state.delays.count + MANY_DELAYED <= all_max

    def stored_bytes(self, patterns: Sequence[str]) -> tuple[int, int, int]:
        """Returns the bytes of all topics whose names fit one of the patterns, with their dead letters.

        The second number is what dead letters, outcomes and keys' limits take, and the third that of delayed messages.
        """
        state = self._machine.state
        topics = {name: state.topics[name] for name in state.topics.matching(patterns)}
        dead = [dead_letters_of(state, topic) for topic in topics.values()]
        topics |= {topic.name: topic for topic in dead if topic is not None}
        total = sum(topic.stored_bytes + topic.key_limit_count * KEY_LIMIT_BYTES for topic in topics.values())
        queues = [each for each in topics.values() if not each.is_dead_letters]
        delayed_bytes = sum(each.delayed_bytes for each in queues)
        return total, total - delayed_bytes - sum(each.retained_bytes for each in queues), delayed_bytes

    def sizes(self, name: str) -> TopicSizes:
        """Returns what the topic holds and has received. An unknown topic is empty."""
        if (topic := self._topic(name)) is None:
            return TopicSizes()
        letters = dead_letters_of(self.state, topic)
        letter_bytes = 0 if letters is None else letters.retained_bytes
        counters = topic.fed_bytes, topic.moved_bytes, topic.fed_delayed_bytes
        return TopicSizes(topic.retained_bytes + topic.delayed_bytes, letter_bytes, *counters, topic.delayed_bytes)

    def claim_of_forward(
        self, name: str, consumer: str, leases: Iterable[tuple[int, int, bytes]], claim: Claim
    ) -> Claim:
        """Returns the forward's claim to room, with the room added that it frees by settling these leases."""
        if (topic := self._topic(name)) is None:
            return claim
        reader, settles = self._reader, (topic, consumer, leases)
        return claim_of_forward(self.state, reader, lambda key: reader.get(key) or b"", settles, claim)

    def waiting_size(self, name: str, unique_key: str, partition_key: str | None) -> int:
        """Returns the size of the job that a publish with this unique key would keep or replace, or 0 without one."""
        if (topic := self._topic(name)) is None or not topic.unique_count:
            return 0
        jobs = self.jobs(self._machine.elapsed_ms)
        key = UniqueKeyViews(jobs, topic).find(unique_key, partition_key or "")
        for job_id, position in () if key is None else self.messages.positions_of_key(topic, key.row):
            job = jobs.follow(name, *job_id, position)
            states = [] if job is None else [job.together, *job.consumers]
            is_waiting = states and all(each.status in ("waiting", "delayed") and not each.tries for each in states)
            if is_waiting and (found := jobs.body(name, *job_id, position)) is not None:
                return len(pack_record(found.message, found.key, found.headers))
        return 0

    def partition_status(self, name: str) -> list[PartitionView]:
        """One per partition, in order; empty for an unknown topic."""
        topic = self._topic(name)
        return [] if topic is None else [_status(partition) for partition in topic.partitions]

    def partition(self, name: str, number: int) -> PartitionView:
        """The status of one partition, which must exist."""
        return _status(self._machine.state.topics[name].partitions[number])

    @property
    def consumers(self) -> ConsumerViews:
        """Views of consumers, for the current applied index."""
        return ConsumerViews(self._machine.state, self._reader, self._machine.ahead_ms)

    @property
    def sqs(self) -> QueueViews:
        """Views of SQS queues, for the current applied index."""
        return QueueViews(self._machine.state)

    @property
    def messages(self) -> MessageViews:
        """Views of single messages, for the current applied index."""
        return MessageViews(self._machine.state, self._reader)

    def flow_tasks(self, start: bytes) -> Iterator[bytes]:
        """Yields the store keys of the leader's pending work on flows (`FlowTaskRow`), from `start` on."""
        return self._reader.scan_keys(start, keys.prefix_end(keys.FLOW_TASK))

    def flow_task(self, key: bytes) -> FlowTaskRow | None:
        return None if (value := self._reader.get(key)) is None else decode_row(value, FlowTaskRow)

    def holdings(self, elapsed_ms: int) -> QuotaUsage:
        """Returns views of the remembered idempotency keys and the messages in flight at this elapsed time."""
        return QuotaUsage(self._machine, self._reader, elapsed_ms)

    def consumer_exists(self, name: str, consumer: str) -> bool:
        topic = self._topic(name)
        return topic is not None and consumer in topic.consumers

    def pending(self, name: str, consumer: str, partition: int = -1) -> list[int]:
        """Number of undelivered messages of the consumer, by level; -1 for all partitions together."""
        topic = self._topic(name)
        if topic is None:
            return []
        counts = [0] * len(topic.config.levels)
        for level, count in _waiting(topic, consumer, partition):
            counts[level] += count
        return counts

    def leasable_count(self, name: str, consumer: str, level_min: int, elapsed_ms: int) -> int:
        """About how many messages a lease pull would deliver at this elapsed time; at least 1 if it would deliver any.

        Redeliveries that became due since the consumer's last operation count as one. The limits on messages in flight
        are ignored: a pull that exceeds them is refused.
        """
        topic = self._topic(name)
        if topic is None:
            return 0
        fresh_count = sum(self.pending(name, consumer)[level_min:])
        state = topic.consumers.get(consumer)
        if state is None:
            return fresh_count
        if state.is_paused:
            return 0
        if (index := current_index(self._machine.state, topic, state)) is not None:
            fresh_count = min(fresh_count, deliverable_count(self._reader, topic, state, index, level_min))
        in_flight = state.in_flight
        return_ms = next_return_ms(state)
        due_count = 0 if return_ms is None or return_ms > elapsed_ms else 1
        ready_count = _ready_count(topic, state, level_min)
        room = in_flight_max_of(topic, state) - in_flight.leased_count
        if state.rates is None and not state.counts_running:
            return min(fresh_count + ready_count + due_count, max(room, due_count))
        unthrottle = None if state.rates is None else state.rates.next_unthrottle
        if unthrottle is not None and unthrottle[0] <= elapsed_ms:
            fresh_count = max(fresh_count, sum(self.pending(name, consumer)), 1)
        elif index and not any(ring.count for ring in index.rings[level_min:]):
            # No key has a turn, so the due retries in key queues all wait for a rate or a place. Count only the others.
            ready_count = sum(map(in_flight.ready_count, range(level_min, len(topic.config.levels))))
            ready_count += has_unsorted(self.state, topic, state, elapsed_ms)
        return min(fresh_count + ready_count + due_count, max(room, due_count), total_allowed(state, elapsed_ms))

    def has_rates(self, name: str, consumer: str) -> bool:
        topic = self._topic(name)
        state = None if topic is None else topic.consumers.get(consumer)
        return topic is not None and state is not None and (state.rates is not None or topic.key_rate_count > 0)

    def refusal_of_room(self, name: str, records: Sequence[bytes]) -> Refused | None:
        """Returns why the topic has no room for all of these messages now, if it exists and drops nothing."""
        topic = self._topic(name)
        if topic is None:
            return None
        machine = self._machine
        tx = Transaction(self.state, self._reader, machine.limits, 0, self.log_time_ms, machine.elapsed_ms)
        return refusal_of_new_work(tx, topic, Part(0, 0, len(records), b"".join(records)))

    def is_rate_limited(self, name: str, consumer: str, elapsed_ms: int) -> bool:
        """Whether a delivery rate keeps messages of the consumer back at this elapsed time."""
        topic = self._topic(name)
        state = None if topic is None else topic.consumers.get(consumer)
        return topic is not None and state is not None and waits_for_rate(topic, state, elapsed_ms)

    def next_allowed_ms(self, name: str, consumer: str, after_ms: int) -> int | None:
        """Returns the first elapsed time after this one at which a rate allows a delivery that it kept back."""
        topic = self._topic(name)
        state = None if topic is None else topic.consumers.get(consumer)
        if state is None or state.rates is None:
            return None
        times_ms = next_allowed_ms(state), 0 if state.rates.next_unthrottle is None else state.rates.next_unthrottle[0]
        return min((at_ms for at_ms in times_ms if at_ms > after_ms), default=None)

    def schedule_message(self, name: str, schedule: str) -> bytes | None:
        """Returns `SetSchedule.message` of a schedule of an existing topic, or None if there is no such schedule."""
        return self._reader.get(schedule_key(SCHEDULE_MESSAGE, self.state.topics[name].number, schedule))

    def full_by(self, name: str, consumer: str, level_min: int) -> tuple[int, int] | None:
        """Returns (leased count, in-flight limit) if that limit keeps the consumer's messages back, or else None."""
        topic = self._topic(name)
        state = None if topic is None else topic.consumers.get(consumer)
        if topic is None or state is None or state.is_paused:
            return None
        leased_count, most = state.in_flight.leased_count, in_flight_max_of(topic, state)
        if leased_count < most:
            return None
        ready_count = _ready_count(topic, state, level_min)
        return (leased_count, most) if ready_count or any(self.pending(name, consumer)[level_min:]) else None

    def next_return_ms(self, name: str, consumer: str) -> int | None:
        """Returns the elapsed time at which the next lease or retry delay ends and the rate allows a delivery.

        Returns None if the consumer has no such lease or delay.
        """
        topic = self._topic(name)
        state = None if topic is None else topic.consumers.get(consumer)
        if state is None or (return_ms := next_return_ms(state)) is None:
            return None
        return max(return_ms, next_allowed_ms(state))

    def next_offset(self, name: str, consumer: str, partition: int) -> int | None:
        """The lowest undelivered offset of the consumer; None for an unknown topic or partition."""
        topic = self._topic(name)
        if topic is None or not 0 <= partition < len(topic.partitions):
            return None
        asked = topic.partitions[partition]
        state = topic.consumers.get(consumer)
        if state is None:
            return asked.first_offset
        return first_undelivered(self._reader, asked, state.cursors_of(asked))

    def cursor(self, name: str, consumer: str, partition: int) -> list[int]:
        """Offset after the consumer's last delivered message, by level; empty for an unknown partition."""
        topic = self._topic(name)
        if topic is None or not 0 <= partition < len(topic.partitions):
            return []
        state = topic.consumers.get(consumer)
        if state is None:
            return [level.start().next_offset for level in topic.partitions[partition].levels]
        return [cursor.next_offset for cursor in state.cursors_of(topic.partitions[partition])]

    def _view(self, topic: TopicState) -> TopicView:
        count = dead_letter_count(self._machine.state, topic)
        return TopicView(
            topic.name,
            topic.number,
            topic.created_ms,
            topic.config,
            topic.version,
            topic.is_dead_letters,
            count,
            topic.retained_count,
            topic.retained_bytes,
            topic.delayed_count,
            topic.later_settings,
        )

    def _topic(self, name: str) -> TopicState | None:
        return self._machine.state.topics.get(name)


def _ready_count(topic: TopicState, consumer: ConsumerState, level_min: int) -> int:
    """Returns an upper bound for the number of redeliveries that were ready at the consumer's last operation."""
    in_flight = consumer.in_flight
    count = sum(in_flight.ready_count(level) for level in range(level_min, len(topic.config.levels)))
    return count + due_retry_count(consumer, level_min, in_flight.now_ms) if consumer.retries else count


def _waiting(topic: TopicState, consumer: str, partition: int) -> Iterator[tuple[int, int]]:
    """(level, messages not delivered yet) of each level of each asked partition."""
    state = topic.consumers.get(consumer)
    for asked in partitions_of(topic, partition):
        if state is None:
            yield from ((number, level.retained_count) for number, level in enumerate(asked.levels))
            continue
        for number, (level, cursor) in enumerate(zip(asked.levels, state.cursors_of(asked), strict=True)):
            yield number, cursor.left_count(level)


def _status(partition: PartitionState) -> PartitionView:
    return PartitionView(
        partition=partition.number,
        first_offset=partition.first_offset,
        next_offset=partition.next_offset,
        appended=[level.appended_count for level in partition.levels],
        depth=[level.retained_count for level in partition.levels],
        size_bytes=sum(level.retained_bytes for level in partition.levels),
    )
