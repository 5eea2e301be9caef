"""A naive model of every message, which checks the machine's promises after each operation.

The model does not predict which message a pull chooses. It follows what operations ask for, return and store, and it
fails as soon as one of these promises is broken:

- Every accepted message is stored once, and a delayed one not before it is due.
- A message leaves its topic only for a reason: retention, a purge, an edit, or a move to another topic.
- Limits remove an unfinished message only if the topic names an overflow that drops (`keeping.py`).
- A message is dropped for size only if the live, unsettled ones exceed the limit, and they count with their real sizes.
- A consumer expires only if it was given an expiry. The default of older versions makes its successor repeat nothing.
- A revoked secret stays revoked.
- No consumer of a work queue loses a job by its expiry, and no run of a schedule is lost for lack of room.
- A consumer receives only what it is owed. It receives nothing that is leased, settled, cancelled or expired.
- The messages of a key arrive in order, an ordered key is with one worker at a time, and no key exceeds its limit.
- A key's own limits apply to every consumer, and a batch counts once (`key_limits.py`).
- The keys of a fair topic take turns (`turns.py`).
- Only the holder of a running lease can settle a message, and that holder always can.
- Sends enter a FIFO queue in order, whatever happens to its delay. A new queue has no message of a deleted one.
- No delivery rate is exceeded (`rates.py`), and each run of a schedule takes effect once.
- A cancelled job keeps its lease, and is neither redelivered nor dead-lettered.
- A lookup tells the outcome of every job for every consumer (`outcomes.py`).
- Flows and their questions keep their rules (`flows.py`, `questions.py`, `held_keys.py`, `notices.py`).
- A redrive, or a move task without a destination, takes only dead letters, whatever headers a publisher has set.
"""

from collections import Counter
from dataclasses import dataclass, field, replace
from functools import partial

from msgspec.structs import replace as replace_struct

from falconq_cluster.server.machine.commands.access import (
    ChangeRoles,
    CreateToken,
    DeclareToken,
    RevokeToken,
    WithdrawToken,
)
from falconq_cluster.server.machine.commands.append import (
    Append,
    AppendEach,
    Appended,
    AppendedKeyed,
    AppendedMany,
    AppendedUnique,
    AppendMany,
    AppendUnique,
    ReleaseDelayed,
    Uniqueness,
)
from falconq_cluster.server.machine.commands.base import Refused
from falconq_cluster.server.machine.commands.cluster import SetClockBack
from falconq_cluster.server.machine.commands.consumers import (
    EXPIRE_AFTER_MS,
    DeleteConsumer,
    Expire,
    Ordering,
    PauseConsumer,
    PauseFor,
    Redrive,
    RedriveToFailed,
    Seek,
    SeekPartitions,
    Start,
    StartKind,
)
from falconq_cluster.server.machine.commands.deliver import (
    SQS_CONSUMER,
    TAG_BYTES,
    AckAndAppend,
    AckRanges,
    CancelJobs,
    GiveUpJobs,
    LeaseEach,
    LeasePull,
    OpenStream,
    Pull,
    ReportRuns,
    RetryJobs,
    Settle,
    SettleItem,
    SettleKind,
)
from falconq_cluster.server.machine.commands.directory import CopyDirectory, DirectoryOperation
from falconq_cluster.server.machine.commands.edit import (
    CancelMessage,
    ChangeMessage,
    RedriveFromQueue,
    RedriveMessage,
    RedriveMessageToFailed,
)
from falconq_cluster.server.machine.commands.flows import (
    AdvanceFlows,
    AnswerFlow,
    CancelFlow,
    CancelKeyFlow,
    ReopenQuestion,
)
from falconq_cluster.server.machine.commands.key_limits import LimitKey
from falconq_cluster.server.machine.commands.schedules import (
    UNFINISHED,
    PauseSchedule,
    RunDueSchedules,
    RunOutcome,
    RunSchedule,
)
from falconq_cluster.server.machine.commands.sqs import DELETE, DeleteQueue, PurgeQueue, SettleReceipts
from falconq_cluster.server.machine.commands.topics import (
    ApplyRetention,
    DeleteOutcomes,
    DeleteTopic,
    DeleteTopicWithLetters,
    DropOverflow,
    Purge,
    PurgeWithDelayed,
    RemoveSettled,
)
from falconq_cluster.server.machine.delivery.flows import facts_key
from falconq_cluster.server.machine.delivery.key_turns import TURNS_PER_PULL
from falconq_cluster.server.machine.delivery.rates import PAUSE_GAP_MS
from falconq_cluster.server.machine.delivery.retries import unsettled
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.job_rows import NO_RESULT, PAGE_BITS, FactsRow, JobsRow
from falconq_cluster.server.machine.format.records import (
    UNIQUE_KEY,
    batch_records,
    iter_records,
    pack_record,
    read_batch_header,
    read_headers,
)
from falconq_cluster.server.machine.format.unique_names import key_name
from falconq_cluster.server.machine.operations.abandoned import is_unused
from falconq_cluster.server.machine.operations.clock import JUMP_MS_MIN
from falconq_cluster.server.machine.operations.delayed.waiting import NEVER_MS as NEVER_DUE_MS
from falconq_cluster.server.machine.operations.pauses import FORWARD_PAUSE_MS, MOMENT_MS, can_pause_keys
from falconq_cluster.server.machine.operations.sqs.fifo_delays import FIFO_KEY_PREFIX
from falconq_cluster.server.machine.operations.unique_rows import read_row
from falconq_cluster.server.machine.room.paused_backlog import PAUSED_KEY
from falconq_cluster.server.machine.room.rule import LATER_STAGE, NO_ROOM
from falconq_cluster.server.machine.state.state import ConsumerState, TopicState
from falconq_cluster.server.machine.stored_settings import BY_KEY, LATEST, REJECT, STRICT, dead_letter_topic
from falconq_cluster.server.machine.versions import (
    CHECKED_MOVES_VERSION,
    CLOCK_STEPS_VERSION,
    EXACT_DELAYS_VERSION,
    EXPIRED_GAPS_VERSION,
    FAILURE_DETAILS_VERSION,
    FIFO_DELAYS_VERSION,
    IDLE_CONSUMERS_VERSION,
    KEPT_CONSUMERS_VERSION,
    KEY_LIMITS_VERSION,
    KEY_QUEUES_VERSION,
    LONG_TURNS_VERSION,
    NAMED_EXPIRY_VERSION,
    OVERFLOW_VERSION,
    QUEUE_ENDS_VERSION,
    READ_LETTERS_VERSION,
    RESERVE_VERSION,
    REVOKED_SECRETS_VERSION,
    SCHEDULE_HISTORY_VERSION,
    SCHEDULED_FLOWS_VERSION,
    SUPERSEDING_VERSION,
    UNGROUPED_ORDER_VERSION,
    WITHDRAWN_SECRETS_VERSION,
)
from tests.unit.server.machine.mixed import history
from tests.unit.server.machine.mixed.flows import KEEP_FLOW_MS, NEVER_MS, Flows, first_of, flow_named
from tests.unit.server.machine.mixed.held_keys import HeldKeys
from tests.unit.server.machine.mixed.keeping import Keeping, Sizes, is_finished, sizes_of
from tests.unit.server.machine.mixed.key_limits import KeyLimits, check_batch, check_retries
from tests.unit.server.machine.mixed.notices import Notices
from tests.unit.server.machine.mixed.outcomes import Job, Outcomes
from tests.unit.server.machine.mixed.questions import Questions
from tests.unit.server.machine.mixed.rates import RateCheck
from tests.unit.server.machine.mixed.superseding import Superseding
from tests.unit.server.machine.mixed.turns import Turns


@dataclass(eq=False)
class Message:
    """One stored or delayed copy of a message. A dead letter is another copy with the same body."""

    id: tuple[int, int]
    body: bytes
    key: str | None
    partition: int
    level: int
    has_ttl: bool = False
    due_ms: int = 0
    until_ms: int | None = None
    """The elapsed time at which its delay ends, `NEVER_MS` if it has a fixed due time, or None if that is not known."""
    offset: int = -1
    stamp_ms: int = 0
    expires_ms: int = 0
    size: int = 0
    is_cancelled: bool = False
    is_trimmed: bool = False
    is_in_gap: bool = False
    has_expired: bool = False
    """Whether it had expired before log time stepped back."""
    is_moved: bool = False
    """Whether it came from another topic, and not from a publisher."""
    headers: bytes | None = None
    only_for: int = 0
    """This is as in `keys.RecordBatch`."""
    is_retry: bool = False

    def is_for(self, consumer):
        return self.only_for in (0, keys.consumer_hash(consumer))

    @property
    def position(self):
        return self.partition, self.offset

    @property
    def is_gone(self):
        """A consumer may still hold a dead letter that was taken out."""
        return self.is_trimmed or self.is_cancelled

    def is_expired(self, now_ms):
        return self.has_expired or 0 < self.expires_ms <= now_ms


@dataclass
class Delivery:
    """A message that a consumer has received and not settled."""

    nonce: bytes
    """This is empty after a nack or a release."""
    until_ms: int
    """The message must not be redelivered before this elapsed time."""
    holds_key: bool
    """Whether the consumer was ordered, or any key had a limit, when it was delivered."""
    event_number: int = 0
    """The number of its first delivery to an event stream, or 0."""
    alone_nonce: bytes = b""
    """The nonce of the lease under which its worker runs it alone."""
    is_cancelled: bool = False
    progress: bytes = b""
    backoff_ms: int = 0
    """The most that the topic's retry policy, or the spread of a pause's back-off, may add to `until_ms`."""
    delivery_count: int = 0

    @property
    def due_ms(self):
        return self.until_ms + self.backoff_ms


@dataclass
class Consumer:
    state: ConsumerState
    first_version: int
    """The cluster version in which it was created or moved."""
    waiting: dict[Message, None]
    """The messages that it has yet to receive, in the order in which they were stored."""
    in_flight: dict[Message, Delivery] = field(default_factory=dict)
    received: set[Message] = field(default_factory=set)
    attempts: dict[tuple[str, str], list[Message]] = field(default_factory=dict)
    turns: Turns = field(default_factory=Turns)
    rates: tuple[RateCheck, RateCheck] = field(default_factory=lambda: (RateCheck(), RateCheck()))
    """These check the total rate, and that of each key."""
    lost_count: int = 0
    """The number of messages without a time to live that were trimmed before it settled them."""
    skipped: set[Job] = field(default_factory=set)
    """The jobs that were before its start, or that a seek has passed."""
    seek_count: int = 0
    owed: set[Job] = field(default_factory=set)
    """The jobs that it was to receive when a seek moved it."""
    first: Consumer | None = field(default=None, repr=False)
    """What it was before its first seek."""
    planted_index: int = 0
    """The index in the ids of the entry that created it from another shard's seed, which records no start."""
    superseded: set[Job] = field(default_factory=set)
    """The unique jobs whose replacements it has received."""
    newest: set[Job] = field(default_factory=set)
    """The jobs of all publishes that it has received."""
    paused_until: dict[str | None, int] = field(default_factory=dict)
    """The elapsed time at which the pause of each key ends, and under None that of the whole consumer."""
    pauses_changed_ms: int = 0

    def group(self, message):
        """Returns what the consumer treats as the message's key."""
        return message.partition if self.state.config.ordering is Ordering.PARTITION else message.key

    def is_ordered(self, message):
        return self.state.config.ordering is not Ordering.NONE and self.group(message) is not None

    def holders(self, message):
        """Returns the unsettled messages that hold the message's key, in the order of their first delivery."""
        group = self.group(message)
        return [other for other, held in self.in_flight.items() if held.holds_key and self.group(other) == group]


@dataclass
class Topic:
    state: TopicState
    first_version: int
    """The cluster version in which it was created."""
    may_drop: bool | None = None
    """Whether somebody has chosen an overflow that drops, or None during the operation that creates the topic."""
    sizes: Sizes = field(default_factory=Sizes)
    """What it held before the present operation."""
    counted_at: dict[int, set[Message]] = field(default_factory=dict)
    """By log index, the messages that counted toward its limits when the leader scanned it."""
    gone_at: dict[tuple[int, int], set[Message]] = field(default_factory=dict)
    """By `TopicState.appended`, the messages that were expired or cancelled in every scan at that point."""
    messages: dict[tuple[int, int], Message] = field(default_factory=dict)
    """All messages that were ever stored, by position."""
    retained: dict[Message, None] = field(default_factory=dict)
    received: set[Message] = field(default_factory=set)
    """The messages that any consumer has ever received."""
    delayed: dict[tuple[int, int], Message] = field(default_factory=dict)
    """The accepted messages that have no offset yet, by id."""
    consumers: dict[str, Consumer] = field(default_factory=dict)
    is_deleted: bool = False
    is_queue: bool = False
    of_deleted_queues: set[Message] = field(default_factory=set)
    """The messages that the topic had when its last SQS queue was deleted."""
    fifo_sends: list[Message] = field(default_factory=list)
    """The sends to its present queue that have not entered yet, in order."""
    paused_ms: int | None = None
    """The elapsed time since which its family is fenced."""
    runs: set[tuple[int, int]] = field(default_factory=set)
    """The version and the due time of each run of a schedule."""
    last_scheduled: dict[str, tuple[tuple[int, int], bool]] = field(default_factory=dict)
    """By schedule, the position of its last message before the present operation, and whether it has noted the id."""
    jobs: dict[tuple[int, int], Job] = field(default_factory=dict)
    """All ids that it ever had."""
    unique: dict[str | tuple, tuple[Job, int]] = field(default_factory=dict)
    """By unique key, its latest job and the elapsed time at which that job was first due.

    From cluster version 15 on, a key is the pair of the unique key and the partition key.
    """
    left_to_run: dict[str | tuple, Job | None] = field(default_factory=dict)
    """By unique key, the job before the latest one, if it may still wait."""
    redrives_to_failed: bool = False
    was_purged: bool = False
    deleted_ms: int = -1
    """The elapsed time of the last deletion of its outcomes."""
    deleted_at_ms: int = -1
    """The latest log time of such a deletion."""

    def __post_init__(self):
        self.key_limits = KeyLimits(self.state)

    def at(self, ranges):
        return [self.messages[each.partition, each.offset + n] for each in ranges for n in range(each.count)]

    def with_id(self, message_id):
        found = (each for each in self.retained if each.id == message_id and not each.is_cancelled)
        return self.delayed.get(message_id) or next(found, None)


class Model:
    """Follows one replica. It only reads the replica's state, and calls nothing that would fill a cache."""

    def __init__(self):
        self.topics = {}
        self.flows, self.superseding = Flows(self.topics), Superseding(self)
        self.notices, self.questions = Notices(self.topics, self.flows), Questions(self.topics, self.flows)
        self.outcomes = Outcomes(self.topics, self.flows, self.notices)
        self.held_keys = HeldKeys(self.topics, self.flows)
        self.inner_steps = []
        """The calls with which the model follows what `inner_steps.py` has seen in the present operation."""
        self.settled_as = {}
        """By the `id` of the present settlement, what the machine has made of it."""
        self._successors = []
        self.keeping = Keeping()
        self.deliveries = []
        """(topic, ranges) of every pull since the caller last cleared the list."""
        self.delivery_count = 0
        self._tx = None
        self._cancelled_extensions = []
        self._seen_count = 0
        self._had_clock_steps = False
        self._tokens, self._revoked, self._withdrawn = {}, {}, {}
        """The tokens after the last operation, and for each revoked digest the token that had it."""
        self._moving = Counter()
        """By body, the copies that have left a topic in this operation, less those that have arrived in another."""

    @property
    def _version(self):
        return self._tx.state.cluster.version

    def follow(self, tx, operation, result):
        """Checks an operation that was just applied in the transaction `tx`, and updates the model."""
        self._follow_names(tx, operation)
        self.keeping.follow(tx, operation, result, self.topics)
        if isinstance(result, Refused) or not isinstance(operation, AckAndAppend):
            self._follow_inner_steps()
        if isinstance(result, Refused):
            self._follow_refusal(operation, result)
        else:
            self._follow_result(operation, result)
            self.superseding.follow_pull(tx, operation, self._delivered(operation, result))
        self._follow_rows(operation)
        self.questions.check_due()
        self._follow_tokens(operation)
        for topic in self.topics.values():
            self._follow_pause(topic)
            self._follow_trimming(topic, operation)
            self._check_size(topic)
            topic.sizes = sizes_of(topic.state)
            for consumer in topic.consumers.values():
                self._follow_departures(topic, consumer, operation)
                topic.key_limits.follow_settings(consumer, tx.elapsed_ms)
            rows = topic.state.schedules.items()
            topic.last_scheduled = {
                name: (row.last_message[:3:2], row.last_id is not None) for name, row in rows if row.last_message
            }
            assert len(topic.delayed) == topic.state.delayed_count, "an accepted message is not stored or delayed"
        if not isinstance(result, Refused):
            self._follow_deliveries(operation, result)
        self.outcomes.follow_moves(tx, lambda topic: _is_to_failed(topic, operation))
        assert not any(self._moving.values()), f"a move lost or invented messages: {self._moving}"
        self._moving.clear()

    def follow_entry(self):
        if self._tx is not None:
            self.flows.follow_entry(self._tx)
            self.held_keys.follow_entry(self._tx)

    def check_no_flow_hangs(self):
        self.flows.check_none_hangs(self._tx)
        self.held_keys.check_none_hangs(self._tx)
        self.notices.check_none_is_missing(self._tx)

    def _follow_tokens(self, operation):
        before, self._tokens = self._tokens, self._tx.state.tokens
        self._follow_withdrawn(operation, before)
        if before is self._tokens:
            return
        if isinstance(operation, ChangeRoles):
            old, new = before[operation.name], self._tokens[operation.name]
            assert set(new.roles) == set(old.roles) - set(operation.removed) | set(operation.added)
            assert replace_struct(new, roles=old.roles) == old, f"{operation} has changed more than roles"
        if isinstance(operation, CreateToken) and (old := self._revoked.pop(operation.digest, None)) is not None:
            new = self._tokens[operation.name]
            is_changed = (set(old.roles), old.quotas) != (set(new.roles), new.quotas)
            assert is_changed or operation.may_reinstate, f"{operation} has repeated a revoked token"
        for name, new in self._tokens.items():
            expected_set = before[name].token_set if name in before else ""
            if isinstance(operation, DeclareToken) and name == operation.name:
                expected_set = operation.token_set
            assert new.token_set == expected_set, f"{operation} has put the token {name} into another set"
        is_remembered = self._version >= REVOKED_SECRETS_VERSION and not isinstance(operation, WithdrawToken)
        for name, old in before.items() if is_remembered else ():
            if name not in self._tokens or self._tokens[name].digest != old.digest:
                self._revoked[old.digest] = old
        for token in operation.tokens.values() if isinstance(operation, CopyDirectory) else ():
            self._revoked.pop(token and token.digest, None)

    def _follow_withdrawn(self, operation, before):
        """A withdrawn secret is revoked with its name, or when that gets another one, unless a token still has it."""
        name, tokens = getattr(operation, "name", None), self._tokens
        if isinstance(operation, WithdrawToken):
            if before is not tokens and self._version >= WITHDRAWN_SECRETS_VERSION:
                self._withdrawn[name] = before[name]
        elif name in self._withdrawn and isinstance(operation, CreateToken | RevokeToken):
            old = self._withdrawn[name]
            is_in_use = any(each.digest == old.digest for each in tokens.values())
            is_revocation = isinstance(operation, RevokeToken) and not is_in_use
            if before is not tokens or is_revocation:
                del self._withdrawn[name]
                self._revoked |= {} if is_in_use else {old.digest: old}

    def _follow_pause(self, topic):
        """Adds the time for which the family was fenced to the leases that were running, unless it has moved away."""
        state, since_ms = self._tx.state, topic.paused_ms
        pause = state.fenced.get(state.directory.family_of(topic.state.name)) if state.fenced else None
        topic.paused_ms = None if pause is None else pause.since_ms
        if since_ms is not None and pause is None and state.directory.shard_of(topic.state.name) == state.shard_number:
            for held in (each for consumer in topic.consumers.values() for each in consumer.in_flight.values()):
                if held.nonce and held.until_ms > since_ms:
                    held.until_ms += self._tx.elapsed_ms - since_ms

    def follow_move_task(self, tx, pull, result):
        """Follows the pull with which a move task takes messages, in the middle of an `Expire`."""
        self._follow_names(tx, Expire([], []))
        self._follow_rows(pull)
        if not isinstance(result, Refused):
            self.superseding.follow_pull(tx, pull, self._delivered(pull, result))
        topic = self.topics[pull.topic]
        consumer = topic.consumers[pull.consumer]
        self._follow_departures(topic, consumer, Expire([], [pull.topic]))
        topic.key_limits.follow_settings(consumer, tx.elapsed_ms)
        if not isinstance(result, Refused):
            for message in self._deliver(topic, consumer, pull, _ranges_of(result), result):
                consumer.in_flight[message].nonce, consumer.in_flight[message].until_ms = b"", 0

    # Topics and consumers.

    def _follow_names(self, tx, operation):
        if tx is not self._tx:
            self._follow_jump(tx)
            self._tx, self._seen_count = tx, 0
        for name, topic in list(self.topics.items()):
            if tx.state.topics.get(name) is not topic.state:
                is_asked = isinstance(operation, DeleteTopic | DeleteQueue) and operation.topic == name
                is_asked |= isinstance(operation, DeleteTopicWithLetters) and operation.dead_letter_topic == name
                assert is_asked or isinstance(operation, DirectoryOperation), f"topic {name} has vanished"
                self.topics.pop(name).is_deleted = True
        for name in tx.state.topics.sorted_names:
            topic = self.topics.get(name) or self.topics.setdefault(name, Topic(tx.state.topics[name], self._version))
            self._follow_consumers(topic, operation)

    def _follow_jump(self, tx):
        """A large jump of log time makes no message older."""
        jump_ms = 0 if self._tx is None else tx.ahead_ms - self._tx.ahead_ms
        if jump_ms >= JUMP_MS_MIN and self._had_clock_steps:
            for message in (each for topic in self.topics.values() for each in topic.messages.values()):
                message.stamp_ms += jump_ms
        self._had_clock_steps = tx.state.cluster.version >= CLOCK_STEPS_VERSION

    def _follow_consumers(self, topic, operation):
        was_queue, topic.is_queue = topic.is_queue, topic.state.sqs is not None
        if was_queue and not topic.is_queue:
            topic.fifo_sends.clear()
            if self._version >= QUEUE_ENDS_VERSION:
                topic.of_deleted_queues = set(topic.messages.values())
        follows_deleted = topic.is_queue and not was_queue and bool(topic.of_deleted_queues)
        before = dict(topic.consumers)
        for name, consumer in list(topic.consumers.items()):
            if topic.state.consumers.get(name) is not consumer.state:
                is_asked = isinstance(operation, DeleteConsumer | Seek | DeleteQueue | PurgeQueue) or follows_deleted
                is_idle = 0 < consumer.state.config.expire_after_ms <= self._tx.elapsed_ms - consumer.state.used_ms
                assert is_asked or is_idle, f"consumer {name} has vanished"
                if not is_asked:
                    self._check_expiry(topic, consumer)
                del topic.consumers[name]
        for name in topic.state.consumers.sorted_names:
            if name not in topic.consumers:
                self.keeping.check_new_consumer(topic, operation, before)
                self.notices.may_run_again()
                state = topic.state.consumers[name]
                start = operation.to if isinstance(operation, Seek) else state.config.start
                start = Start(StartKind.LATEST) if isinstance(operation, PurgeQueue) else start
                if name not in before and history.gets_all_jobs(topic, self._version):
                    start = Start(StartKind.EARLIEST)
                offsets = dict(enumerate(getattr(operation, "offsets", ())))
                owed = (each for each in topic.retained if _is_owed(each, start, offsets))
                if isinstance(operation, SeekPartitions):
                    owed = history.owed_after_partition_seek(topic, before[name], state, operation.offsets)
                if follows_deleted:
                    owed = (each for each in topic.retained if not each.is_cancelled)
                    owed = (each for each in owed if each not in topic.of_deleted_queues)
                owed = [each for each in owed if each.is_for(name)]
                owed = history.without_passed_retries(topic, before.get(name), state, owed, self._tx.log_time_ms)
                topic.consumers[name] = Consumer(state, self._version, dict.fromkeys(owed))
                if isinstance(operation, Seek) and name in before:  # Only the pauses of keys end with a seek.
                    topic.consumers[name].paused_until[None] = before[name].paused_until.get(None, 0)
                if isinstance(operation, DirectoryOperation):
                    topic.consumers[name].planted_index = self._tx.id_index
                _note_skipped(
                    topic, topic.consumers[name], before.get(name), is_purged=isinstance(operation, PurgeQueue)
                )

    def _check_expiry(self, topic, consumer):
        is_default = consumer.state.config.expire_after_ms == EXPIRE_AFTER_MS
        assert not is_default or self._version < NAMED_EXPIRY_VERSION, f"{consumer.state.name} was given no expiry"
        if topic.state.config.retention.acked and self._version >= IDLE_CONSUMERS_VERSION:
            owed = [each for each in topic.retained if self._needs(topic, consumer, each) and not each.has_ttl]
            last_ms = max(each.state.used_ms for each in topic.consumers.values())
            is_left_behind = len(topic.consumers) == 1 or last_ms - consumer.state.used_ms >= EXPIRE_AFTER_MS
            may_lose = not topic.state.later.is_work_queue and (is_left_behind or not is_default)
            assert may_lose or not owed, f"{consumer.state.name} has expired, and has lost its backlog {owed}"
        if is_default and self._version >= KEPT_CONSUMERS_VERSION and topic.state.config.consumer_start != LATEST:
            settled = (each for each in topic.retained if each in consumer.received and each not in consumer.in_flight)
            again = [each for each in settled if not each.is_expired(self._tx.log_time_ms)]
            state, now_ms = self._tx.state, self._tx.elapsed_ms
            others = [each for each in topic.consumers.values() if not is_unused(state, each.state, now_ms)]
            if others and topic.state.config.retention.acked:  # The topic removes what none of them needs.
                again = [each for each in again if any(self._needs(topic, other, each) for other in others)]
            assert not again, f"{consumer.state.name} has expired, so its successor would repeat {again}"

    def _needs(self, topic, consumer, message):
        """The present operation may have ended a delivery, which `_follow_departures` checks only later."""
        is_in_flight = message in consumer.in_flight and self._unsettled(topic, consumer, message) is not None
        return is_in_flight or message in consumer.waiting

    # Inner steps.

    def _follow_inner_steps(self):
        steps, self.inner_steps = self.inner_steps, []
        for follow in steps:
            follow()

    def follow_result(self, operation, result):
        if not isinstance(result, Refused):
            self._follow_result(operation, result)

    def follow_notice(self, append, result):
        if not isinstance(result, Refused):
            self.notices.published(self._tx, append)
            self._accept(append, result)

    def follow_take(self, taker):
        first, key = self._first_and_key(taker)
        self.held_keys.take(self._tx, key, first)

    def follow_yield(self, taker, refusal):
        first, key = self._first_and_key(taker)
        if refusal is None:
            has_asked = any(flow is key.holder and each.step for (flow, *_), each in self.questions.all.items())
            self.held_keys.check_yielded(
                key, first, has_successor=first in self._successors, has_holder_asked=has_asked
            )
        self._successors.clear()

    def follow_publish_again(self, operation, _too_many, result):
        self.follow_result(operation, result)

    def follow_successor(self, ref, successor, _result):
        job = self._job_of(ref)
        self._successors.append(job)
        job.successor = self._job_of(successor) if job.keep_ms else None

    def follow_absorption(self, _key, repeat_ref, holder_ref, _result):
        repeat, holder = self._job_of(repeat_ref), self._job_of(holder_ref)
        assert repeat.message.body == holder.message.body, f"{holder.message} has absorbed {repeat.message}"
        assert self.questions.has_asked(holder), f"{holder.message} has absorbed a job, although it has not asked"
        self.held_keys.counts["absorbed repeats"] += 1
        for name, (job, first_ms) in holder.topic.unique.items():
            if job is repeat and isinstance(name, tuple):
                holder.topic.unique[name], holder.topic.left_to_run[name] = (holder, first_ms), None

    def follow_held_move(self, state, part, job_id, position):
        """Follows a job that goes behind a flow, or leaves that place."""
        topic = self.topics[state.name]
        job, old = topic.jobs[job_id], self._take_out(topic, CancelMessage(0, state.name, *job_id, 0, 0))
        record = next(iter_records(part.records))
        assert (record.message, part.partition, part.level) == (old.body, old.partition, old.level)
        message = Message(job_id, old.body, old.key, old.partition, old.level, bool(part.ttl_ms or part.expires_ms))
        message.offset, message.due_ms, message.is_moved = position.base_offset, position.due_ms, old.is_moved
        topic.delayed[job_id] = message
        self.outcomes.stored(self._tx, topic, message)
        name = read_headers(record.headers)[UNIQUE_KEY], old.key
        if position.due_ms >= NEVER_DUE_MS:
            due_ms = old.due_ms if old.due_ms > self._tx.log_time_ms else 0
            self.held_keys.put_behind(self.held_keys.key(topic, *name), job, due_ms, old.expires_ms)
        else:
            self.held_keys.release(self._tx, job, part)
            topic.unique[name] = job, self._tx.elapsed_ms + max(position.due_ms - self._tx.log_time_ms, 0)

    def _job_of(self, ref):
        return self.topics[ref.topic].jobs[ref.log_index, ref.number]

    def _first_and_key(self, taker):
        first = self._job_of(taker.first)
        self._adopt(first.topic, taker.unique_key, first.message.key)
        return first, self.held_keys.key(first.topic, taker.unique_key, first.message.key)

    # What results say.

    def _follow_result(self, operation, result):
        match operation:
            case AppendUnique():
                if isinstance(result, AppendedUnique):
                    self._follow_unique(self.topics[operation.topic], operation, result)
            case Append() | AppendMany():
                self._accept(operation, result)
            case AckAndAppend() if isinstance(result, Appended | AppendedMany):
                self._forward(operation, result)
            case PauseFor():
                self._pause(
                    self.topics[operation.topic].consumers[operation.consumer], operation.key, operation.duration_ms
                )
            case PauseConsumer(is_paused=False):
                self._pause(self.topics[operation.topic].consumers[operation.consumer], None, 0)
            case LimitKey():
                self.topics[operation.topic].key_limits.follow(operation)
                for consumer in self.topics[operation.topic].consumers.values():
                    consumer.turns.forget()
            case CancelFlow():
                job = self.topics[operation.topic].jobs[operation.log_index, operation.number]
                assert first_of(job) in (job, job.first), f"{job.message} is a step, and was cancelled as a flow"
                flow_named(job).is_flow_cancelled = True
                if isinstance(operation, CancelKeyFlow):
                    self._cancel_key(job.topic, operation)
            case AnswerFlow():
                self.questions.answered(self._tx, operation)
            case AdvanceFlows():
                self.flows.finished(self._tx, operation)
            case RunSchedule():
                state = self.topics[operation.topic].state
                keep_ms = self._scheduled_keep_ms(state, state.schedules[operation.name])
                self._accept(AppendMany(0, operation.topic, [operation.part], may_create=False), result, keep_ms)
            case DeleteOutcomes():
                topic = self.topics[operation.topic]
                topic.deleted_ms = self._tx.elapsed_ms
                self.outcomes.deleted(self._tx, topic)
                topic.deleted_at_ms = max(topic.deleted_at_ms, self._tx.log_time_ms)
            case SetClockBack() if self._tx.events:
                self._set_back(self._tx.events[-1].step_ms)
            case PauseSchedule():
                topic = self.topics[operation.topic]
                row = topic.state.schedules[operation.name]
                assert (row.version, row.next_ms) not in topic.runs, f"{operation} has brought a run back"
            case RunDueSchedules():
                self._run_schedules(operation)
            case Settle() | AckRanges():
                failed = {number: code for number, code, _ in result.failed}
                self._settle(
                    self._as_settled(operation, failed) if isinstance(operation, Settle) else operation.one_by_one(),
                    failed,
                    getattr(operation, "workers", {}),
                )
                told = [operation.items[number] for number in result.cancelled]
                assert told == self._cancelled_extensions, f"{operation} has reported {told} as cancelled"
            case CancelJobs():
                self._cancel_jobs(operation, {number: code for number, code, _ in result.failed})
            case ReportRuns():
                self._report_runs(operation)
            case RetryJobs():
                self._act_on_jobs(operation, {number: code for number, code, _ in result.failed})
            case Redrive() if result.count:
                self.topics[result.dead_letter_topic].redrives_to_failed = isinstance(operation, RedriveToFailed)
            case SettleReceipts():
                self._settle_receipts(operation, {number for number, _, _ in result.failed})
            case CancelMessage():
                self._cancel(self.topics[operation.topic], operation)
            case RedriveFromQueue():
                self._redrive_from_queue(self.topics[operation.topic], operation)
            case RedriveMessage():
                self._moving[self._cancel(self.topics[result.dead_letter_topic], operation).body] += 1
            case ChangeMessage():
                self._change(self.topics[operation.topic], operation, result)
            case PurgeWithDelayed() | PurgeQueue():
                self._purge_delayed(self.topics[operation.topic])

    def _cancel_key(self, topic, operation):
        """The key's last flow and its latest job are cancelled, unless they have ended or are forgotten."""
        name = self._adopt(topic, operation.unique_key, operation.partition_key or None)
        key, latest = self.held_keys.key(topic, *name), topic.unique[name][0]
        for job in filter(None, (key.holder, latest)):
            facts = self._tx.job_pages.read(facts_key(topic.state, *job.message.id), FactsRow)
            state = facts.state_of(job.message.id[1])
            job.is_flow_cancelled |= state is not None and state.is_cancelled
        is_left = self._is_waiting(topic, latest) and not _may_be_passed(topic, latest)
        assert latest.is_flow_cancelled or not is_left, f"{latest.message} has outlived the cancellation of its key"
        self.held_keys.cancel(self._tx, key, latest)

    def _as_settled(self, operation, failed):
        """A job whose result can't be stored succeeds without one. Only a step of cluster version 15 is rejected."""
        applied, topic = self.settled_as.pop(id(operation), operation), self.topics[operation.topic]
        lost = [number for number, each in enumerate(getattr(operation, "details", ())) if each.startswith(NO_RESULT)]
        for number in (each for each in lost if each not in failed):
            item = applied.items[number]
            job = topic.jobs[topic.messages[item.partition, item.offset].id]
            is_step = first_of(job) not in (job, job.first) and self._tx.has_whole_flows
            must_die = is_step and not getattr(operation, "acks_lost_results", False)
            self.held_keys.counts["steps without a result"] += is_step
            if item.kind is SettleKind.REJECT:
                assert must_die, f"{job.message} has died for its result"
            elif job.first is None and not job.removal:
                assert not (must_die and self.flows.is_known(self._tx, job)), f"{job.message} has lost its result"
        details = [b"" if each.startswith(NO_RESULT) else each for each in applied.details] if lost else None
        return replace_struct(applied, details=details) if lost else applied

    def _forward(self, operation, result):
        topic, tx = self.topics[operation.topic], self._tx
        held = {place: topic.messages[lease[:2]] for place, lease in enumerate(operation.leases)}
        jobs = {place: topic.jobs[each.id] for place, each in held.items() if not each.is_gone}
        names = getattr(operation, "questions", ())
        has_final = getattr(operation, "final", None) or getattr(operation, "is_only_final", False)
        assert 0 in jobs or not (names or has_final), f"{held[0]} is gone, and has begun a flow"
        if tx.keeps_flows and (names or has_final) and not jobs[0].keep_ms:
            jobs[0].keep_ms, jobs[0].is_kept_late = KEEP_FLOW_MS, True
        kept = {place: job for place, job in jobs.items() if job.keep_ms and tx.keeps_facts}
        self._accept(operation.append, result, self._inherited_ms(kept.values(), operation.append, result))
        for final in self.flows.finals:
            self._accept(*final)
        new = [
            self.topics[each.topic].jobs[tx.id_index, each.first_id + n]
            for each in (result, *(appended for _, appended in self.flows.finals))
            for n in range(each.count)
        ]
        self.flows.finals.clear()
        # A forward succeeds with a message that retention has removed, which counts as lost all the same.
        removed = [each for each in set(held.values()) if self._is_removed(topic, each)]
        topic.consumers[operation.consumer].lost_count += sum(not each.has_ttl for each in removed)
        items = [SettleItem(SettleKind.ACK, *lease) for lease in operation.leases]
        self._settle(Settle(0, operation.topic, operation.consumer, items), {}, getattr(operation, "workers", {}))
        for job in kept.values():
            job.ends[operation.consumer].steps = result.topic, tx.id_index, result.first_id, result.count
        steps = self.flows.forwarded(tx, operation, kept, new)
        if isinstance(operation, ReopenQuestion):
            self.questions.reopened(kept[0], names[0], steps[0])
        elif names:
            self.questions.asked(first_of(kept[0]), names, steps)
        self._follow_inner_steps()
        self._successors.clear()
        if names or has_final:
            self.held_keys.check_taken(jobs[0])

    def _purge_delayed(self, topic):
        for message in topic.delayed.values():
            self.outcomes.removed(self._tx, topic, message, "purged")
        topic.delayed.clear()
        topic.fifo_sends.clear()

    def _set_back(self, step_ms):
        """No delay gets shorter. What had expired is delivered only where no consumer has skipped it."""
        now_ms, self.outcomes.is_clock_set_back = self._tx.log_time_ms, True
        for topic in self.topics.values():
            topic.runs.clear()  # Whoever rewinds a schedule decides which of its times come again.
            for message in (each for each in topic.delayed.values() if each.due_ms != NEVER_MS):
                is_exact = message.until_ms is not None and not topic.state.name.endswith(".fifo")
                right_ms = min(message.until_ms + self._tx.ahead_ms, message.due_ms) if is_exact else 0
                message.due_ms = max(message.due_ms - step_ms, right_ms)
            for message in topic.messages.values():
                message.has_expired = message.is_expired(now_ms + step_ms)
                message.stamp_ms -= step_ms

    def _follow_paused_key(self, operation, refusal):
        """A write is refused for a paused key only if it has one, and its job's key is then paused briefly."""
        key, now_ms = refusal.details[PAUSED_KEY], self._tx.elapsed_ms
        is_forward = isinstance(operation, AckAndAppend)
        target = refusal.details.get(LATER_STAGE, operation.append.topic if is_forward else operation.topic)
        until_ms = max(each.paused_until.get(key, 0) for each in self.topics[target].consumers.values())
        assert until_ms > max(now_ms - PAUSE_GAP_MS, 0), (
            f"{operation} was refused for the key {key}, which is not paused"
        )
        claim = self._tx.claim
        name, consumer_name = (operation.topic, operation.consumer) if is_forward else (claim.source, claim.consumer)
        topic = self.topics.get(name)
        consumer = topic and topic.consumers.get(consumer_name)
        if claim.is_circular or not consumer or not can_pause_keys(self._tx.state, topic.state, consumer.state):
            return
        if not is_forward:
            self._pause(consumer, key, MOMENT_MS)
        elif (message := topic.messages[operation.leases[0][:2]]).key is not None and not message.is_gone:
            self._pause(consumer, message.key, FORWARD_PAUSE_MS if message.key == key else MOMENT_MS)

    def _follow_refusal(self, operation, refusal):
        if PAUSED_KEY in refusal.details:
            self._follow_paused_key(operation, refusal)
        elif isinstance(operation, AnswerFlow):
            self.questions.refused(self._tx, operation, refusal)
        elif isinstance(operation, RedriveFromQueue):
            if refusal.code == "already_delivered":
                topic = self.topics[operation.topic]
                held = topic.consumers[SQS_CONSUMER].in_flight[topic.with_id((operation.log_index, operation.number))]
                assert held.until_ms > self._tx.elapsed_ms, f"{operation} was refused, but its message is visible"
        elif refusal.code == "already_delivered":
            topic = self.topics[operation.topic]
            if isinstance(operation, RedriveMessage):
                topic = self.topics[dead_letter_topic(operation.topic, topic.state.config)]
            message = topic.with_id((operation.log_index, operation.number))
            is_passed = any(
                message not in each.waiting for name, each in topic.consumers.items() if message.is_for(name)
            )
            is_passed = is_passed or (message.only_for and isinstance(operation, ChangeMessage))
            assert is_passed or message.has_expired, f"no consumer has passed {message}, but it can't be edited"

    def _inherited_ms(self, jobs, append, result):
        """The steps of kept jobs are kept too. Before there was a reserve, a full topic could leave that out."""
        target = self.topics[append.topic].state
        keep_ms = max([target.later.keep_outcome_ms or 0, *(job.keep_ms for job in jobs)])
        if keep_ms and not self._tx.claim.is_accepted:
            numbers = range(result.first_id, result.first_id + result.count)
            page = partial(keys.job_key, keys.JOBS, target.number, self._tx.id_index)
            is_kept = all(self._tx.job_pages.read(page(each >> PAGE_BITS), JobsRow).job(each) for each in numbers)
            return keep_ms if is_kept else 0
        return keep_ms

    def _is_waiting(self, topic, job):
        old, now_ms = job and topic.with_id(job.message.id), self._tx.log_time_ms
        return old is not None and (
            old.id in topic.delayed
            or (not 0 < old.expires_ms <= now_ms and all(old in each.waiting for each in topic.consumers.values()))
        )

    def _overtakes(self, topic, operation, job):
        old, new, now_ms = topic.with_id(job.message.id), operation.parts[0], self._tx.log_time_ms
        due_ms = max(new.due_ms, now_ms + new.delay_ms)
        is_sooner = old.id in topic.delayed and (due_ms < old.due_ms or due_ms <= now_ms)
        is_lower = new.level < old.level and topic.state.config.scheduler.policy == STRICT
        is_apart = topic.state.fairness.policy == BY_KEY and next(iter_records(new.records)).key != old.key
        return is_sooner or is_apart or new.partition != old.partition or (new.level != old.level and not is_lower)

    def _follow_unique(self, topic, operation, result):
        """A key has at most two waiting jobs, and new content never overtakes the one that was left to run."""
        record = next(iter_records(operation.parts[0].records))
        key = self._adopt(topic, operation.unique_key, record.key) if self._tx.has_whole_flows else operation.unique_key
        held, left = self.held_keys.key(topic, operation.unique_key, record.key), topic.left_to_run.get(key)
        is_predicted = self._version < SUPERSEDING_VERSION
        if result.uniqueness is Uniqueness.REPLACED and not operation.replaces:
            self.held_keys.check_edit(topic.unique[key][0], record.message)
            operation = replace_struct(operation, replaces=True)
        if result.uniqueness is Uniqueness.KEPT:
            self._follow_latest(topic, key, held, operation, result, has_left=False)
            return
        earlier_id = self._row_of(topic, key).earlier[:2]
        has_left = self._is_waiting(topic, left)
        if has_left and earlier_id != left.message.id and not is_predicted:
            has_left = False  # The key's latest job was gone, and this one has taken its place.
        elif has_left and earlier_id != left.message.id:
            assert _may_be_passed(topic, left), f"{operation} has forgotten {left.message}"
            has_left = False
        is_overtaken = is_predicted and has_left and self._overtakes(topic, operation, left)
        self._follow_latest(topic, key, held, operation, result, has_left=has_left)
        self.held_keys.published(self._tx, held, topic.unique[key][0], replaces=operation.replaces)
        if is_overtaken:
            self._cancel(topic, CancelMessage(0, operation.topic, *left.message.id, 0, 0))
        topic.left_to_run[key] = topic.jobs.get(earlier_id)
        # The generator leaves the header out before version 12, which an earlier operation of this entry may bring.
        if not is_predicted and UNIQUE_KEY.encode() in operation.parts[0].records:
            self.superseding.published(topic, key, topic.unique[key][0], replaces=operation.replaces)

    def _adopt(self, topic, unique_key, partition_key):
        """Returns a key's name. One from before cluster version 15 belongs to the partition key of its job."""
        name, (old, first_ms) = (unique_key, partition_key), topic.unique.get(unique_key, (None, 0))
        if name not in topic.unique and old is not None and old.message.key == partition_key:
            topic.unique[name], topic.left_to_run[name] = (old, first_ms), topic.left_to_run.get(unique_key)
        return name

    def _row_of(self, topic, key):
        return read_row(self._tx, topic.state, key_name(*key) if isinstance(key, tuple) else key)

    def _accept_unique(self, held, operation, result):
        """Notes the message of a publish that has created or replaced a job, which waits while a flow holds its key."""
        if result.due_ms < NEVER_DUE_MS:
            assert not self.held_keys.is_held(self._tx, held), f"{operation} does not wait for {held.holder.message}"
            self._accept(operation, result)
            return
        (part,), now_ms = operation.parts, self._tx.log_time_ms
        behind = replace_struct(part, delay_ms=NEVER_DUE_MS, due_ms=0, expires_ms=0)
        self._accept(replace_struct(operation, parts=[behind]), result)
        job, due_ms = self.topics[operation.topic].jobs[result.id_index, result.first_id], now_ms + part.delay_ms
        due_ms = max(due_ms, part.due_ms)
        self.held_keys.put_behind(held, job, due_ms if due_ms > now_ms else 0, part.expires_ms)

    def _follow_latest(self, topic, key, held, operation, result, *, has_left):
        """The latest job takes a publish in while it waits, until it is too old to be replaced.

        If none waits, only a flow with an open question does, and only a publish with its own body. A flow from before
        cluster version 15 takes any body.
        """
        now_ms, (job, first_ms) = self._tx.log_time_ms, topic.unique.get(key, (None, 0))
        is_waiting = self._is_waiting(topic, job) and not (self._tx.has_whole_flows and job.is_flow_cancelled)
        holder, body = held.holder, next(iter_records(operation.parts[0].records)).message
        if holder is not None and self.questions.has_open(holder):
            if result.uniqueness is Uniqueness.KEPT and (result.id_index, result.first_id) == holder.message.id:
                assert body == holder.message.body, f"{operation} was dropped for the question of {holder.message}"
                self.held_keys.counts["absorbed repeats"] += 1
                return
            is_ignored = body == holder.message.body and not is_waiting and self.held_keys.is_held(self._tx, held)
            assert not is_ignored, f"{operation} repeats {holder.message}, and will get a second verdict"
        if job is not None and job is not holder and self.questions.has_open(job):
            if result.uniqueness is Uniqueness.KEPT:
                assert not operation.replaces, f"{operation} was dropped for the open question of {job.message}"
                assert (result.id_index, result.first_id) == job.message.id
                return
            has_holder_asked = holder is not None and self.questions.has_open(holder)
            is_ignored = self.flows.is_running(self._tx, job) and not has_holder_asked
            assert not is_ignored, f"{operation} has ignored a question of {job.message}"
        old = job and topic.with_id(job.message.id)
        is_over = operation.replaces and self._tx.elapsed_ms >= first_ms + operation.replace_within_ms
        is_over = is_over and is_waiting and not has_left and result.due_ms < NEVER_DUE_MS
        is_over = is_over and (self._version >= SUPERSEDING_VERSION or not self._overtakes(topic, operation, job))
        if result.uniqueness is Uniqueness.CREATED:
            may_be_second = not is_waiting or is_over or _may_be_passed(topic, job)
            assert may_be_second, f"{operation} has made a second job beside {old}"
            if is_over and not _may_be_passed(topic, job):
                assert self._row_of(topic, key).earlier[:2] == old.id
            self._accept_unique(held, operation, result)
            first_ms = self._tx.elapsed_ms + max(result.due_ms - now_ms, 0) * (result.due_ms < NEVER_DUE_MS)
            topic.unique[key] = topic.jobs[result.id_index, result.first_id], first_ms
            return
        assert is_waiting, f"{operation} was merged into {old}, which does not wait"
        assert (is_over, (result.id_index, result.first_id)) == (False, old.id)
        assert (result.uniqueness is Uniqueness.REPLACED) == operation.replaces
        if not job.keep_ms:  # Nothing was stored of a deleted consumer's run.
            for name in [name for name, end in job.ends.items() if end.status == "acked"]:
                if name not in topic.consumers:
                    del job.ends[name]
                    job.tries.pop(name, None)
        job.keep_ms = max(job.keep_ms, *operation.keeps_ms)
        self.outcomes.changed[job] = None
        if operation.replaces:
            due_ms = self._tx.elapsed_ms + max(result.due_ms - now_ms, 0)
            topic.unique[key] = job, min(first_ms, due_ms)
            self._take_out(topic, CancelMessage(0, operation.topic, *old.id, 0, 0))
            self._accept_unique(held, operation, result)
        else:
            assert (result.level, result.base_offset) == (old.level, -1 if old.id in topic.delayed else old.offset)

    def _accept(self, operation, result, default_keep_ms=0):
        """Notes the messages that a publish confirms."""
        skipped = {}
        if isinstance(result, AppendedKeyed):
            result, skipped = result.appended, result.others
        if not isinstance(result, Appended | AppendedMany):
            return
        places = result.places if isinstance(result, AppendedMany) else [result]
        parts = operation.parts if isinstance(operation, AppendMany) else [operation]
        topic, number, now_ms = self.topics[operation.topic], result.first_id, self._tx.log_time_ms
        id_index = getattr(result, "id_index", self._tx.id_index)
        is_fifo_send = topic.is_queue and self._version >= FIFO_DELAYS_VERSION and _has_fifo_key(operation)
        keeps_ms = getattr(operation, "keeps_ms", [getattr(operation, "keep_ms", 0)] * len(parts))
        for part, place, keep_ms in zip(parts, places, keeps_ms, strict=True):
            delay_ms, ttl_ms, due_ms, expires_ms = _timing_of(part)
            if is_fifo_send:
                assert max(place.due_ms, now_ms) >= now_ms + topic.state.sqs.config.delay_ms
            else:
                assert max(place.due_ms, now_ms) == max(due_ms, now_ms + delay_ms)
            records = [record for index, record in enumerate(iter_records(part.records)) if index not in skipped]
            assert len(records) == place.count
            for index, record in enumerate(records):
                message = Message((id_index, number), record.message, record.key, part.partition, part.level)
                message.has_ttl, message.due_ms = bool(ttl_ms or expires_ms), place.due_ms
                message.until_ms = self._until_ms(delay_ms)
                message.offset = -1 if place.due_ms else place.base_offset + index
                topic.delayed[message.id] = message
                self.outcomes.stored(self._tx, topic, message, keep_ms or default_keep_ms)
                self.notices.accepted(self._tx, topic.jobs[message.id], record, keep_ms or default_keep_ms)
                topic.fifo_sends += [message] * is_fifo_send
                number += 1

    def _until_ms(self, delay_ms):
        if self._version < EXACT_DELAYS_VERSION:
            return None
        return self._tx.elapsed_ms + delay_ms if delay_ms > 0 else NEVER_MS

    def _scheduled_keep_ms(self, state, row):
        """A schedule that waits for the flow of its last run keeps that run's outcome."""
        is_needed = row.options.skips_while_unsettled and self._tx.has_whole_flows
        return row.keep_ms or state.later.keep_outcome_ms or KEEP_FLOW_MS * is_needed

    def _run_schedules(self, operation):
        """Notes the messages of the runs that have published one. No run may take effect twice, or early."""
        for name, schedule, outcome, _ in self._tx.events[-1].runs:
            topic = self.topics[name]
            run, row = next(each for each in operation.runs if each.name == schedule), topic.state.schedules[schedule]
            assert (row.version, run.due_ms) not in topic.runs, f"{run} took effect twice"
            assert run.due_ms <= self._tx.log_time_ms
            assert not row.is_paused
            if outcome is RunOutcome.REFUSED and row.last.detail in NO_ROOM and self._version >= RESERVE_VERSION:
                assert row.next_ms == run.due_ms, f"{run} has found no room, and is lost"
                continue
            topic.runs.add((row.version, run.due_ms))
            if outcome is RunOutcome.PUBLISHED:
                partition, level, offset, _ = row.last_message
                first_id = int(row.last.detail.partition(".")[2])
                keep_ms = self._scheduled_keep_ms(topic.state, row)
                appended = Appended(name, partition, level, offset, 1, first_id, self._tx.log_time_ms)
                self._accept(AppendMany(0, name, [run.part], may_create=False), appended, keep_ms)
            if run.refusal == UNFINISHED:
                assert (outcome is RunOutcome.SKIPPED) == (self._version >= SCHEDULED_FLOWS_VERSION)
            elif row.options.skips_while_unsettled and outcome in (RunOutcome.PUBLISHED, RunOutcome.SKIPPED):
                self._check_skipping(topic, schedule, is_skipped=outcome is RunOutcome.SKIPPED)

    def _check_skipping(self, topic, schedule, *, is_skipped):
        position, has_id = topic.last_scheduled.get(schedule, (None, False))
        last, is_followed = topic.messages.get(position), self._version >= SCHEDULE_HISTORY_VERSION
        if last is not None and self._tx.keeps_flows and self.flows.may_be_flow(job := topic.jobs[last.id]):
            if is_skipped:
                return  # The leader closes a flow a little after its end.
            assert not has_id or not self.flows.is_running(self._tx, job), f"{schedule} came beside the flow of {last}"
        if last is not None and (last.has_ttl or (is_followed and last.is_cancelled and not has_id)):
            return
        if last is not None and is_followed:
            if last.id in topic.delayed:
                assert is_skipped, f"{schedule} came while {last} was delayed"
                return
            last = [each for each in topic.messages.values() if each.id == last.id][-1]
            leases = (each.in_flight[last] for each in topic.consumers.values() if last in each.in_flight)
            # In a dead-letter topic, a redrive may take a leased message away, which settles it.
            if not last.is_cancelled and any(held.nonce and held.until_ms > self._tx.elapsed_ms for held in leases):
                assert is_skipped, f"{schedule} came while {last} was leased"
                return
        is_needed = any(last in each.waiting or last in each.in_flight for each in topic.consumers.values())
        is_stored = last is not None and not last.is_trimmed and not last.is_cancelled
        assert is_skipped == (is_stored and (is_needed or not topic.consumers)), f"{schedule} came after {last}"

    def _report_runs(self, operation):
        topic = self.topics[operation.topic]
        consumer = topic.consumers.get(operation.consumer)
        for partition, offset, nonce, ran_ms in operation.runs:
            message = topic.messages.get((partition, offset))
            held = consumer and consumer.in_flight.get(message)
            if held and nonce and held.nonce == nonce and held.until_ms > self._tx.elapsed_ms:
                self.outcomes.ran(self._tx, topic, operation.consumer, message, ran_ms)

    def _settle(self, operation, failed, workers):
        topic, now_ms = self.topics[operation.topic], self._tx.elapsed_ms
        self._cancelled_extensions = []
        consumer = topic.consumers.get(operation.consumer)
        for number, item in enumerate(operation.items):
            message = topic.messages.get((item.partition, item.offset))
            held = consumer and consumer.in_flight.get(message)
            is_leased = bool(held) and held.nonce == item.nonce and held.until_ms > now_ms
            if number in failed:
                assert failed[number] != "lease_lost" or not is_leased or message.is_trimmed, f"{item} was refused"
                continue
            assert is_leased, f"{item} succeeded without a lease"
            detail = operation.details[number] if hasattr(operation, "details") else b""
            least_ms = most_ms = 0
            if item.kind >= SettleKind.PAUSE_KEY:
                key = message.key if item.kind is SettleKind.PAUSE_KEY else None
                can_pause = key is not None and can_pause_keys(self._tx.state, topic.state, consumer.state)
                if can_pause or item.kind is SettleKind.PAUSE_CONSUMER:
                    self._pause(consumer, key, item.ms)
                    if operation.pause_backoff is not None and _may_be_overtaken(topic, consumer, key):
                        least_ms, most_ms = _pause_backoff_ms(held.delivery_count)
                item = replace_struct(item, kind=SettleKind.RELEASE)  # noqa: PLW2901 (the rest is a postponement)
            is_released = item.kind is SettleKind.CRASH and held.alone_nonce != item.nonce
            seen = SettleItem(SettleKind.RELEASE, item.partition, item.offset, item.nonce) if is_released else item
            self.outcomes.settled(
                self._tx, topic, operation.consumer, message, seen, workers.get(item.nonce[-TAG_BYTES:])
            )
            if held.is_cancelled and item.kind in (SettleKind.EXTEND, SettleKind.PROGRESS):
                self._cancelled_extensions.append(item)
            if item.kind is SettleKind.ACK:
                del consumer.in_flight[message]
                self.outcomes.acknowledged(self._tx, topic, operation.consumer, message, detail, held.progress)
            elif item.kind is SettleKind.EXTEND:
                held.until_ms = now_ms + item.ms
            elif item.kind is SettleKind.PROGRESS:
                held.progress = detail
                self.outcomes.progressed(topic, operation.consumer, message, detail)
            elif item.kind in (SettleKind.ALONE, SettleKind.STOPPING):
                held.alone_nonce = item.nonce if item.kind is SettleKind.ALONE else b""
            elif held.is_cancelled:
                held.nonce, held.until_ms = b"", NEVER_MS
            else:
                postponed_ms = item.ms if self._version >= FAILURE_DETAILS_VERSION else 0
                waits_ms = {
                    SettleKind.RELEASE: postponed_ms,
                    SettleKind.NACK: max(item.ms, 0),
                    SettleKind.REJECT: NEVER_MS,
                    SettleKind.CRASH: 0,
                }
                held.nonce = b""
                held.until_ms = now_ms + waits_ms[item.kind] + least_ms
                held.backoff_ms = topic.state.config.retry.max_ms if item.ms < 0 else most_ms - least_ms

    def hold_as_cancelled(self, consumer, message):
        held = consumer.in_flight.setdefault(message, Delivery(b"", 0, consumer.is_ordered(message)))
        held.nonce, held.until_ms, held.is_cancelled = b"", NEVER_MS, True

    def _pause(self, consumer, key, duration_ms):
        until_ms = max(consumer.paused_until.get(key, 0), self._tx.elapsed_ms + duration_ms)
        consumer.paused_until[key] = until_ms if duration_ms else 0
        consumer.pauses_changed_ms = self._tx.elapsed_ms
        consumer.turns.forget()

    def _act_on_jobs(self, operation, failed):
        topic, now_ms = self.topics[operation.topic], self._tx.elapsed_ms
        consumer, is_given_up = topic.consumers[operation.consumer], isinstance(operation, GiveUpJobs)
        for number, position in enumerate(operation.positions):
            message = topic.messages.get(position)
            held = consumer.in_flight.get(message)
            is_running = bool(held and held.nonce) and held.until_ms > now_ms and not message.is_trimmed
            is_spared = is_running and (not is_given_up or operation.spares_running)
            if number in failed:
                assert is_spared or not is_running or failed[number] == "overloaded", f"{message} was not given up"
                continue
            assert held is not None, f"{operation} has succeeded with a job that is not in flight"
            assert not message.is_trimmed, f"{operation} has succeeded with a job that is gone"
            assert not is_spared, f"{operation} has succeeded with {message}, which is running"
            if is_given_up:
                held.nonce, held.until_ms = b"", NEVER_MS
            else:
                assert self._unsettled(topic, consumer, message).ready_ms <= now_ms, (
                    f"the retry of {message} still waits"
                )
                held.until_ms = min(held.until_ms, now_ms)

    def _cancel_jobs(self, operation, failed):
        topic, name, now_ms = self.topics[operation.topic], operation.consumer, self._tx.elapsed_ms
        consumer = topic.consumers[name]
        for number, position in enumerate(operation.positions):
            message = topic.messages.get(position)
            held = consumer.in_flight.get(message)
            is_running = bool(held and held.nonce) and held.until_ms > now_ms and not message.is_trimmed
            is_spared = is_running and operation.spares_running
            if number in failed:
                is_waiting = message in consumer.waiting and not message.is_expired(self._tx.log_time_ms)
                may_fail = is_spared or not (is_running or is_waiting) or failed[number] == "overloaded"
                assert may_fail, f"{message} was not cancelled"
            elif held is None:
                assert message in consumer.waiting or message.has_expired, f"{message} was cancelled after its end"
                consumer.waiting.pop(message, None)
                consumer.received.add(message)
                consumer.turns.forget()
                self.outcomes.cancelled(self._tx, topic, name, message)
            else:
                assert not is_spared, f"{operation} has succeeded with {message}, which is running"
                held.is_cancelled = True
                held.nonce, held.until_ms = (held.nonce, held.until_ms) if is_running else (b"", NEVER_MS)

    def _settle_receipts(self, operation, failed):
        topic = self.topics[operation.topic]
        in_flight = topic.consumers[SQS_CONSUMER].in_flight
        for number, receipt in enumerate(operation.receipts):
            message = topic.messages.get((receipt.partition, receipt.offset))
            if number in failed or message not in in_flight or message.is_trimmed:
                continue
            assert receipt.topic_number == topic.state.number, "the receipt of another queue was accepted"
            if receipt.visibility_ms == DELETE:
                self.outcomes.acknowledged(
                    self._tx, topic, SQS_CONSUMER, message, progress=in_flight.pop(message).progress
                )
            else:
                held = in_flight[message]
                held.nonce, held.until_ms = held.nonce or receipt.nonce, self._tx.elapsed_ms + receipt.visibility_ms

    def _redrive_from_queue(self, topic, operation):
        message, consumer = topic.with_id((operation.log_index, operation.number)), topic.consumers[SQS_CONSUMER]
        assert message.is_moved, f"{message} was returned to a queue that it has never been in"
        if (held := consumer.in_flight.pop(message, None)) is None:
            assert message in consumer.waiting, f"{message} was redriven after it had left the queue"
            del consumer.waiting[message]
            consumer.received.add(message)
        else:
            assert not held.nonce or held.until_ms <= self._tx.elapsed_ms, f"{message} was redriven while it was hidden"
        consumer.turns.forget()
        self._moving[message.body] += 1

    def _change(self, topic, operation, result):
        message = topic.with_id((operation.log_index, operation.number))
        assert result.level == (message.level if operation.level < 0 else operation.level)
        is_timed = max(operation.delay_ms, operation.due_ms) >= 0
        is_final = self._tx.keeps_flows and topic.jobs[message.id] in self.flows.waiting
        if is_timed and is_final:
            final = topic.jobs[message.id]
            assert operation.delay_ms == 0, f"{operation} has given a due time to a final job"
            self.flows.started_by_hand(self._tx, final)
            self.held_keys.check_started_by_hand(self._tx, first_of(final))
            self.held_keys.counts["final jobs started by hand"] += 1
            self.notices.may_run_again(final)
        if result.offset < 0 or result.offset != message.offset:
            self._take_out(topic, operation)
            changed = {"level": result.level, "offset": result.offset, "due_ms": result.due_ms, "is_cancelled": False}
            if message.due_ms == NEVER_MS and not is_timed:
                changed["due_ms"] = NEVER_MS
            elif result.due_ms != message.due_ms or message.offset >= 0:
                is_now = result.due_ms <= self._tx.log_time_ms
                changed["until_ms"] = None if is_now else self._until_ms(operation.delay_ms)
            topic.delayed[message.id] = replace(message, **changed)
            self.outcomes.stored(self._tx, topic, topic.delayed[message.id])

    def _cancel(self, topic, operation):
        message = self._take_out(topic, operation)
        self.outcomes.removed(self._tx, topic, message, "cancelled")
        return message

    def _take_out(self, topic, operation):
        message = topic.with_id((operation.log_index, operation.number))
        assert message is not None, "a message that is gone was edited"
        if message in topic.fifo_sends:
            topic.fifo_sends.remove(message)
        if topic.delayed.pop(message.id, None) is None:
            message.is_cancelled = True
            for name, consumer in topic.consumers.items():
                is_free = topic.state.is_dead_letters and self._version >= READ_LETTERS_VERSION
                is_free = is_free and not isinstance(operation, ChangeMessage)
                assert is_free or message not in consumer.received, f"{message} was edited after {name} had received it"
                consumer.waiting.pop(message, None)
                consumer.turns.forget()
        return message

    # What the machine stores and removes.

    def _follow_rows(self, operation):
        """Reads the new messages, and the marks of dead letters, from the rows that the operation wrote."""
        changes, self._seen_count = self._tx.changes[self._seen_count :], len(self._tx.changes)
        for key, value in changes:
            if value is None or not key.startswith((keys.BATCH, keys.DEAD_LETTERED)):
                continue
            (topic,) = (each for each in self.topics.values() if each.state.number == keys.read_topic_number(key))
            partition, level = keys.read_partition_key(key)[1], key[len(keys.level_prefix(0, 0, 0)) - 1]
            if key.startswith(keys.DEAD_LETTERED):
                number = keys.read_dead_lettered_consumer(key)
                (consumer,) = (each for each in topic.consumers.values() if each.state.number == number)
                message = topic.messages[partition, keys.read_dead_lettered_offset(key)]
                held = consumer.in_flight.pop(message)
                is_cancelled = held.is_cancelled or self.flows.is_cancelled(self._tx, topic.jobs[message.id])
                assert not is_cancelled, f"{message} was cancelled, and has become a dead letter"
                assert not held.nonce or held.until_ms <= self._tx.elapsed_ms, f"{message} died while it was leased"
                self._moving[message.body] += 1
            elif (partition, (batch := keys.read_batch_key(key)).base) not in topic.messages:
                header = read_batch_header(value)
                for index, record in enumerate(batch_records(value)):
                    message_id = header.log_index, header.first_id + index
                    message = Message(message_id, record.message, record.key, partition, level)
                    message.offset, message.stamp_ms = batch.base + index, batch.stamp_ms
                    message.size = len(pack_record(record.message, record.key, record.headers))
                    message.expires_ms, message.has_ttl = batch.expires_ms, batch.expires_ms > 0
                    message.headers, message.only_for = record.headers, batch.only_for
                    message.is_retry = batch.is_retry
                    self._store(topic, message, operation)

    def _store(self, topic, message, operation):
        accepted = topic.delayed.pop(message.id, None)
        if accepted is None:
            self._moving[message.body] -= 1
            message.is_moved = True
        else:
            message.is_moved = accepted.is_moved
            if accepted in topic.fifo_sends:
                first = next(each for each in topic.fifo_sends if _lane(each) == _lane(accepted))
                assert accepted is first, f"{accepted} has entered the queue before {first}"
                topic.fifo_sends.remove(accepted)
            for name in ("body", "key", "partition", "level", "has_ttl"):
                assert getattr(message, name) == getattr(accepted, name), f"{accepted} is stored as {message}"
            job = topic.jobs[message.id]
            is_released = self.flows.is_released_by(self._tx, job, operation) or self.questions.is_due(job)
            is_released |= isinstance(operation, ReleaseDelayed) and accepted.due_ms <= self._tx.log_time_ms
            assert is_released or accepted.offset == message.offset, f"{accepted} is stored as {message}"
        topic.messages[message.position] = message
        topic.retained[message] = None
        self.outcomes.stored(self._tx, topic, message)
        for name, consumer in topic.consumers.items():
            if message.is_for(name):
                consumer.waiting[message] = None

    def _follow_trimming(self, topic, operation):
        state, before_count = topic.state, len(topic.retained)
        if state.retained_count == before_count:
            return
        trimmed = [each for each in topic.retained if self._is_removed(topic, each)]
        assert len(trimmed) == before_count - state.retained_count
        live = [each for each in trimmed if not each.is_cancelled and not each.is_expired(self._tx.log_time_ms)]
        is_retention = isinstance(operation, ApplyRetention | DropOverflow | RemoveSettled)
        if is_retention and self.keeping.keeps_unfinished(topic):
            self.keeping.check_removal(topic, live)
        elif isinstance(operation, ApplyRetention | DropOverflow):
            if early := [each for each in live if not self._has_served_its_time(topic, each)]:
                self._judge_drop(topic, operation, early, set(trimmed))
        elif isinstance(operation, RemoveSettled):
            assert all(self._may_go_at_once(topic, each) for each in live), f"some of {live} are not settled"
        elif isinstance(operation, Redrive | Expire) and state.is_dead_letters:
            # A redrive also takes what a step back of the clock has revived.
            moved = (each for each in trimmed if not (each.is_cancelled or 0 < each.expires_ms <= self._tx.log_time_ms))
            self._moving.update(each.body for each in moved)
        else:
            assert isinstance(operation, Purge | PurgeQueue), f"{live} have vanished"
            assert operation.topic == state.name
            topic.was_purged = True
        for message in trimmed:
            if not message.is_cancelled:
                self.outcomes.removed(self._tx, topic, message, self._removal(message, operation))
            message.is_trimmed, message.is_in_gap = True, isinstance(operation, RemoveSettled | DropOverflow)
            del topic.retained[message]
            for consumer in topic.consumers.values():
                consumer.lost_count += message in consumer.waiting and not message.has_ttl
                if consumer.waiting.pop(message, False) is None:
                    consumer.turns.forget()

    def _removal(self, message, operation):
        """Returns the outcome for the consumers that have neither settled nor skipped the message."""
        if isinstance(operation, Purge | PurgeQueue):
            return "purged"
        return "expired" if 0 < message.expires_ms <= self._tx.log_time_ms else "dropped"

    def note_scan(self, name, index, now_ms):
        """Remembers what counts toward the topic's limits, at the moment at which the leader decides on a drop."""
        topic = self.topics[name]
        topic.counted_at[index] = self._counted(topic, now_ms)
        # One that a consumer has received may be held until a later scan.
        unheld = (each for each in topic.retained if each not in topic.received)
        gone = {each for each in unheld if each.is_cancelled or 0 < each.expires_ms <= self._tx.log_time_ms}
        # A search may take several scans. Its verdict then leaves out all that has arrived since the first one.
        topic.gone_at.setdefault(topic.state.appended, gone).intersection_update(gone)

    def _counted(self, topic, now_ms):
        """Returns the unsettled messages, and those that a consumer may not have skipped yet or may ask for again."""
        attempts = (attempt for each in topic.consumers.values() for attempt in each.state.attempts)
        replayable = {
            each for attempt in attempts if not attempt.row.leased_until_ms for each in topic.at(attempt.row.ranges)
        }
        return {
            each
            for each in topic.retained
            if not self._is_settled(topic, each)
            or each in replayable
            or each.is_cancelled
            or each.only_for
            or each.is_retry
            or each.is_expired(now_ms)
        }

    def _judge_drop(self, topic, operation, dropped, trimmed):
        """Requires that keeping one more of the dropped messages would have exceeded a limit."""
        retention, counted = topic.state.config.retention, self._counted(topic, self._tx.log_time_ms)
        assert topic.state.config.overflow != REJECT, f"a topic that rejects publishes has dropped {dropped}"
        if self._version < OVERFLOW_VERSION:
            counted = set(topic.retained)  # The entries of these versions count settled messages too.
        elif isinstance(operation, DropOverflow):
            (full,) = (each for each in operation.topics if each.scan.topic == topic.state.name)
            counted = topic.counted_at[full.scan.index] & topic.retained.keys()
            if topic.first_version >= EXPIRED_GAPS_VERSION:
                counted -= topic.gone_at[full.appended]
        kept = counted - trimmed
        kept_bytes = sum(each.size for each in kept) + max(each.size for each in {*dropped, *counted & trimmed})
        has_averages = topic.first_version < OVERFLOW_VERSION
        is_needed = 0 < retention.messages <= len(kept) or (
            retention.bytes and (has_averages or kept_bytes > retention.bytes)
        )
        assert is_needed, f"{dropped} were dropped, although only {len(kept)} other messages count toward {retention}"

    def _check_size(self, topic):
        state = topic.state
        levels = (level for partition in state.partitions for level in partition.levels)
        has_averages = any(each.trimmed_base < each.trimmed_to and not each.head_bytes for each in levels)
        if topic.first_version >= OVERFLOW_VERSION and not has_averages:
            size = sum(each.size for each in topic.retained)
            assert state.retained_bytes == size, f"{state.name} has {size} bytes, and counts {state.retained_bytes}"

    def _is_removed(self, topic, message):
        level = topic.state.partitions[message.partition].levels[message.level]
        if level.is_trimmed(message.offset) or message.offset < level.first_offset:
            return True  # A trimmed gap may end before the offsets that its messages had.
        return level.gap_count > 0 and level.last_batch(self._tx.reader, message.offset).is_gap

    def _has_served_its_time(self, topic, message):
        is_old = 0 < topic.state.config.retention.ms <= self._tx.log_time_ms - message.stamp_ms
        return is_old or self._may_go_at_once(topic, message)

    def _may_go_at_once(self, topic, message):
        return self._is_settled(topic, message) or (self.keeping.needs_room(topic) and is_finished(topic, message))

    def _is_settled(self, topic, message):
        return topic.state.config.retention.acked and is_finished(topic, message)

    def _unsettled(self, topic, consumer, message):
        return unsettled(self._tx.key_store.rows, topic.state, consumer.state, *message.position)

    def _follow_departures(self, topic, consumer, operation):
        """Requires a reason for each message that the machine no longer has in flight."""
        for message, held in list(consumer.in_flight.items()):
            found = self._unsettled(topic, consumer, message)
            if found is not None:
                if found.row.reason and _commits_for_queue(topic, consumer, operation):
                    topic.jobs[message.id].is_wrongly_acked = True
                if held.nonce:  # The retry policy applies if the lease runs out.
                    held.backoff_ms = max(held.backoff_ms, topic.state.config.retry.max_ms)
                if isinstance(operation, OpenStream) and held.event_number and held.nonce and not found.row.nonce:
                    if held.until_ms > self._tx.elapsed_ms:  # A lease that has run out remains a try.
                        self.outcomes.given_back(topic, consumer.state.name, message)
                    held.nonce, held.until_ms = b"", 0
                held.is_cancelled = held.is_cancelled and (found.row.is_cancelled or not topic.state.is_dead_letters)
                continue
            is_seen = isinstance(operation, OpenStream) and 0 < held.event_number <= operation.acked_number
            is_of_flow = self.flows.has_ended_as_cancelled(self._tx, topic.jobs[message.id], consumer.state)
            if (held.is_cancelled or is_of_flow) and not message.is_trimmed and not is_seen:
                assert not held.nonce or held.until_ms <= self._tx.elapsed_ms, f"{message} has lost its lease"
                self.outcomes.cancelled(self._tx, topic, consumer.state.name, message)
            elif message.is_cancelled:
                is_running = held.nonce and held.until_ms > self._tx.elapsed_ms
                assert not is_running or is_seen or message.is_trimmed, f"{message} has lost its lease"
            elif message.is_trimmed or 0 < message.expires_ms <= self._tx.log_time_ms:
                consumer.lost_count += not message.has_ttl and not is_seen
            elif isinstance(operation, LeasePull) and operation.auto_commit:
                continue  # It must be among the pull's messages; otherwise the next operation misses it.
            elif isinstance(operation, Expire) and topic.state.name in operation.redrives:
                is_returned = topic.is_queue and not topic.state.sqs.tasks[0].destination
                is_forged = is_returned and not message.is_moved and self._version >= CHECKED_MOVES_VERSION
                assert not is_forged, f"{message} was returned to a queue that it has never been in"
                self._moving[message.body] += 1
            else:
                assert is_seen, f"{message} has vanished from flight"
            if is_seen:
                self.outcomes.acknowledged(self._tx, topic, consumer.state.name, message, progress=held.progress)
            del consumer.in_flight[message]

    # Deliveries.

    def _delivered(self, operation, result):
        if not isinstance(operation, Pull | LeasePull | LeaseEach):
            return []
        results = result.results if isinstance(operation, LeaseEach) else [result]
        ranges = [found for each in results for found in _ranges_of(each)]
        return self.topics[operation.topic].at(ranges) if ranges else []

    def _follow_deliveries(self, operation, result):
        if not isinstance(operation, Pull | LeasePull | LeaseEach):
            return
        for each in result.results if isinstance(operation, LeaseEach) else [result]:
            if ranges := _ranges_of(each):
                topic = self.topics[operation.topic]
                pull = operation.as_pull(1) if isinstance(operation, LeaseEach) else operation
                if pull is not operation:
                    topic.consumers[operation.consumer].turns.forget_if_indexing_is_slow(self._tx.limits)
                self.deliveries.append((topic, ranges))
                self._deliver(topic, topic.consumers[operation.consumer], pull, ranges, each)

    def _deliver(self, topic, consumer, pull, ranges, result):
        messages = topic.at(ranges)
        is_leased = isinstance(pull, LeasePull) and not pull.auto_commit
        until_ms = result.expires_ms - self._tx.ahead_ms if is_leased else 0
        if pull.attempt and consumer.attempts.get((pull.worker, pull.attempt)) == messages:
            for message in messages if is_leased else ():
                held = consumer.in_flight[message]
                held.nonce, held.until_ms = result.nonce, until_ms
            return messages
        if pull.attempt:
            consumer.attempts[pull.worker, pull.attempt] = messages
        assert not consumer.state.is_paused or not messages
        assert len(messages) <= pull.count_max
        check_batch(consumer, messages)
        if is_leased:
            rows = [self._unsettled(topic, consumer, each).row for each in messages]
            check_retries(self._tx, topic, consumer, [row.failed_count for row in rows])
        limits, now_ms = topic.key_limits, self._tx.elapsed_ms
        is_fair = consumer.turns.begin_pull(self._tx, topic.state, consumer.state)
        is_fair = is_fair and not self.superseding.has_used_a_turn
        if isinstance(pull, Pull):  # A consume takes messages in their stored order.
            consumer.turns.forget()
        for index, message in enumerate(messages):
            self.delivery_count += 1
            topic.received.add(message)
            self.superseding.delivered(topic, consumer, message)
            self.flows.delivered(self._tx, topic.jobs[message.id], consumer)
            self.questions.delivered(topic.jobs[message.id])
            for key in {None, message.key if can_pause_keys(self._tx.state, topic.state, consumer.state) else None}:
                is_paused = consumer.paused_until.get(key, 0) > self._tx.elapsed_ms
                assert not is_paused or (key and getattr(pull, "partition", -1) >= 0), (
                    f"{message} was delivered during a pause"
                )
            if index == 0 or consumer.state.batch_size == 1:
                consumer.rates[0].note(None, now_ms)
                consumer.rates[1].note(consumer.group(message), now_ms)
            counts_running = self._version >= KEY_LIMITS_VERSION and not consumer.is_ordered(message)
            # A job that was first delivered before the topic had any limit may come back without being counted.
            before = consumer.in_flight.get(message)
            after = consumer.state.in_flight.get(*message.position)
            is_uncounted = before is not None and not before.holds_key and not (after and after.row.order_key)
            if counts_running and not is_uncounted:
                limits.check_running(consumer, message, getattr(result, "nonce", b""), now_ms)
            assert not message.is_trimmed, f"{message} was delivered after its removal"
            assert not 0 < message.expires_ms <= self._tx.log_time_ms, f"{message} was delivered after its expiry"
            holders, held = consumer.holders(message), consumer.in_flight.get(message)
            if is_first := held is None:
                self._check_first_delivery(consumer, message, is_consume=isinstance(pull, Pull))
                if message.key is None and topic.is_queue and self._version >= UNGROUPED_ORDER_VERSION:
                    consumer.turns.note_turn(message)  # It may go out of turn.
                elif is_fair and not isinstance(pull, Pull):
                    turn_count = pull.count_max // TURNS_PER_PULL if self._version >= LONG_TURNS_VERSION else 1
                    consumer.turns.take(message, [each for each in consumer.waiting if not each.has_ttl], turn_count)
                if not counts_running:
                    limits.check_unsettled(consumer, message)
                held = consumer.in_flight[message] = Delivery(b"", 0, consumer.is_ordered(message) or limits.has_any)
            else:
                is_cancelled = held.is_cancelled or message.is_cancelled
                assert not is_cancelled, f"{message} was redelivered after its cancellation"
                assert held.until_ms <= self._tx.elapsed_ms, f"{message} was redelivered in spite of {held}"
                holders = holders[: holders.index(message)] if held.holds_key else []
                consumer.turns.note_turn(message)
                held.holds_key = held.holds_key or (counts_running and limits.has_any and not is_uncounted)
            if consumer.is_ordered(message):
                earlier = [each for each in holders if not self._unsettled(topic, consumer, each).row.reason]
                assert all(each in messages[:index] for each in earlier), f"{message} has overtaken {earlier}"
                assert len(earlier) < consumer.state.messages_per_key
            self.outcomes.delivered(self._tx, topic, consumer.state.name, message, is_first=is_first)
            if is_leased:
                held.nonce, held.until_ms, held.backoff_ms = result.nonce, until_ms, 0
                held.delivery_count += 1
                held.event_number = held.event_number or (result.first_number and result.first_number + index)
            else:
                del consumer.in_flight[message]
                self.outcomes.acknowledged(self._tx, topic, consumer.state.name, message)
        return messages

    def _check_first_delivery(self, consumer, message, *, is_consume):
        assert message in consumer.waiting, f"{message} was delivered, but is settled, cancelled or before the start"
        del consumer.waiting[message]
        consumer.received.add(message)
        # With key queues, a key keeps its order across partitions by log time.
        group, is_keyed = (
            consumer.group(message),
            consumer.first_version >= KEY_QUEUES_VERSION and consumer.is_ordered(message),
        )
        # A moved message need not be in its key's partition. Only its stamp orders it, and stored stamps stay.
        is_set_back = self._tx.state.clock.set_back_ms > 0
        for other in consumer.waiting:
            if other.level != message.level or consumer.group(other) != group or other.is_expired(self._tx.log_time_ms):
                continue
            if other.partition == message.partition:
                assert other.offset > message.offset, f"{message} has overtaken {other}"
            elif is_keyed and not is_consume and not (is_set_back and (message.is_moved or other.is_moved)):
                assert other.stamp_ms >= message.stamp_ms, f"{message} has overtaken {other}"


def _note_skipped(topic, consumer, before, *, is_purged):
    """Notes the jobs that a new consumer is not owed. After a seek, those that are gone stay as they were `before`."""
    consumer.seek_count = 0 if before is None else before.seek_count + 1
    if before is not None:
        consumer.first = before.first or before
        owed = (*before.waiting, *before.in_flight) if not is_purged else ()
        consumer.owed = before.owed | {topic.jobs[each.id] for each in owed}
    for job in topic.jobs.values():
        if job.removal or is_purged:
            is_skipped = before is None or job in before.skipped
        else:
            is_skipped = job.message not in consumer.waiting and job.message.id not in topic.delayed
        if is_skipped:
            consumer.skipped.add(job)


def _is_to_failed(dead_topic, operation):
    """Whether the operation gives this topic's dead letters only to the consumers that failed."""
    if isinstance(operation, RedriveMessage):
        return isinstance(operation, RedriveMessageToFailed)
    return dead_topic.redrives_to_failed


def _is_owed(message, start, offsets):
    """Whether a consumer with this start receives a retained message. `offsets` are those of a start time."""
    first = offsets.get(message.partition, 0) if start.kind is StartKind.TIME else start.value
    return start.kind is not StartKind.LATEST and message.offset >= first and not message.is_cancelled


def _commits_for_queue(topic, consumer, operation):
    if not isinstance(operation, LeasePull) or not operation.auto_commit or not topic.is_queue:
        return False
    return operation.topic == topic.state.name and operation.consumer == consumer.state.name == SQS_CONSUMER


def _lane(message):
    return message.partition, message.level


def _has_fifo_key(operation):
    dedupe_id = getattr(operation, "dedupe_id", None)
    names = operation.keys if isinstance(operation, AppendEach) else [dedupe_id.name] if dedupe_id else []
    return any(name.startswith(FIFO_KEY_PREFIX) for name in names)


def _timing_of(part):
    if isinstance(part, Append):
        return part.timing if isinstance(part, AppendEach) else (0, 0, 0, 0)
    return part.delay_ms, part.ttl_ms, part.due_ms, part.expires_ms


def _ranges_of(result):
    return [] if isinstance(result, Refused) else [getattr(each, "messages", each) for each in result.ranges]


def _may_be_passed(topic, job):
    """Whether a unique job that waits may have given up its key nevertheless."""
    return topic.with_id(job.message.id).has_expired or (job.keep_ms and job.was_delivered)


def _may_be_overtaken(topic, consumer, key):
    """Whether the consumer's ordering lets any job of the paused key, or of the consumer for None, pass another."""
    ordering = consumer.state.config.ordering
    if key is not None:
        return ordering is Ordering.NONE
    return ordering is not Ordering.PARTITION or topic.state.config.partitions > 1


def _pause_backoff_ms(delivery_count):
    """Returns the least and the most that a pausing job waits beyond its pause.

    That is a second on its second delivery, and doubles up to five minutes. It is spread by a fifth.
    """
    if delivery_count == 1:
        return 0, 0
    wait_ms = min(1000 * 2 ** (delivery_count - 2), 300_000)
    return max(wait_ms - wait_ms // 5, 1000), min(wait_ms + wait_ms // 5, 300_000)
