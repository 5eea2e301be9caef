"""Topics: create, change and delete, and the validation of their settings.

Rules (P12, P16):
- Partitions never shrink; levels are never reordered or removed, and new levels are the most urgent.
- A change writes the topic's row, and one more row if it adds partitions. It writes no row of a consumer, because a
  missing cursor for a new partition or level counts as being at offset 0.
- A deleted topic's name is free at once; a new topic with that name has another number.
- A dead-letter topic never held ordinary messages: its name is reserved, and a topic with messages never becomes one.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.base import Done, Refused
from falconq_cluster.server.machine.commands.topics import (
    ANY_VERSION,
    EXISTING_VERSION,
    MISSING_VERSION,
    DeleteTopic,
    DeleteTopicWithLetters,
    SetTopic,
    TopicSet,
)
from falconq_cluster.server.machine.events import TopicChanged, TopicDeleted
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.format.topic_rows import AdditionRow, DeletionRow, TopicRow
from falconq_cluster.server.machine.later_settings import LATER_TOPIC_DEFAULTS, LaterTopicSettings, Mistake
from falconq_cluster.server.machine.operations.dead_letters.defaults_before_v14 import (
    dead_letter_config_before_v14,
    protect_dead_letters_before_v14,
)
from falconq_cluster.server.machine.operations.dead_letters.left_behind import (
    leave_behind,
    left_behind_count,
    sharer_of,
)
from falconq_cluster.server.machine.operations.delayed.waiting import DELAY_MS_MAX, return_ms_max
from falconq_cluster.server.machine.operations.homes import misplaced, not_beside
from falconq_cluster.server.machine.operations.old_defaults import safe_config
from falconq_cluster.server.machine.operations.preamble import expired
from falconq_cluster.server.machine.operations.work_queues import (
    dead_letters_of,
    for_work_queue,
    retention_of_log,
    suits_work_queue,
)
from falconq_cluster.server.machine.state.names import is_name
from falconq_cluster.server.machine.state.state import State, TopicState, new_topic
from falconq_cluster.server.machine.stored_settings import (
    AGED,
    CONSUMER_STARTS,
    DEAD_SUFFIX,
    FACTOR_ONE,
    FAIRNESS_POLICIES,
    IN_FLIGHT_MAX,
    LEASE_MS_MAX,
    LEASE_MS_MIN,
    NEW_TOPIC,
    OVERFLOWS,
    REJECT,
    STRICT,
    WEIGHTED,
    Retention,
    Retry,
    Scheduler,
    TopicConfig,
    dead_letter_topic,
    with_default_names,
    with_settings,
)
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import KEPT_MESSAGES_VERSION, LEFT_BEHIND_VERSION

TOPICS_MAX = "topicsMax"
"""This key in a refusal's details distinguishes the limit `topics_max` from other overloads."""
LEVELS_MAX = 16
WEIGHT_MAX = 1000
MAX_WAIT_MS_MAX = 604_800_000
DELIVERIES_MAX = 1000
DEDUPE_WINDOW_MS_MIN = 1_000
"""A window shorter than a client's first timeout would be useless."""
DEDUPE_WINDOW_MS_MAX = 604_800_000
"""One week. The number of remembered idempotency keys has a limit of its own, however long the window is."""
FACTOR_MAX = 100
RETENTION_MS_MIN = 1_000
RETENTION_MS_MAX = 10 * 366 * 86_400_000
RETENTION_BYTES_MIN = 1 << 20
"""The lowest allowed `retention.bytes`. It is larger than any group of messages that must be accepted as a whole."""
RETENTION_COUNT_MAX = 2**53 - 1
"""The largest integer that every JSON reader keeps exact (RFC 8259 section 6)."""
_SHOWN_CHARS_MAX = 80


def set_topic(tx: Transaction, operation: SetTopic) -> TopicSet | Refused:
    """Creates or changes the topic, or changes nothing. Equal settings keep their version."""
    topic = tx.state.topics.get(operation.topic)
    refusal = _refused_early(tx, operation, topic)
    if refusal is not None:
        return refusal
    before = LATER_TOPIC_DEFAULTS if topic is None else topic.later_settings
    config, later = _requested_config(tx, operation, topic), before.updated(operation.later_settings())
    is_safe_by_default = tx.state.cluster.version >= KEPT_MESSAGES_VERSION
    if is_safe_by_default or not suits_work_queue(config):
        later = replace(later, is_work_queue=suits_work_queue(config))
    if topic is not None and not topic.config.dead_letter_topic:
        # Responses spell out the default dead-letter topic's name. Sending that name back must not count as a change.
        config = with_default_names(operation.topic, config)
    # The topic may already have more partitions than the limit allows now. Its other settings must stay changeable.
    partitions_max = max(tx.limits.partitions_per_topic_max, 0 if topic is None else len(topic.partitions))
    delay_ms_max = return_ms_max(tx.state.cluster.version)
    mistakes = config_mistakes(config, partitions_max=partitions_max, delay_ms_max=delay_ms_max)
    mistakes += unknown_level_mistakes(config)
    mistakes += _later_mistakes(later, config, operation.later_settings().default_priority)
    if config.dead_letter_topic == operation.topic:
        mistakes.append(("deadLetterTopic", "'deadLetterTopic' is the topic itself; dead letters need another topic."))
    if not mistakes and topic is not None:
        mistakes = change_mistakes(topic.config, config)
    if mistakes:
        return Refused("bad_request", " ".join(sentence for _, sentence in mistakes))
    if named := operation.given.dead_letter_topic:
        refusal = not_beside(tx.state, operation.topic, named) or _claim_dead_letter_topic(tx, config, later)
    if refusal is not None:
        return refusal
    is_new, config_before = topic is None, config if topic is None else topic.config
    if topic is None:
        is_dead_letters = _owner(tx, operation.topic) is not None
        topic = create_topic(tx, operation.topic, config, is_dead_letters=is_dead_letters, later=later)
    elif (config, later) != (safe_config(tx.state, topic), before):
        if config.partitions > topic.config.partitions:
            _note_addition(tx, topic)
        topic.configure(config, tx.next_number())
        topic.store_later(later)
        topic.drops_by_choice = _drops_by_choice(tx, config)
        tx.state.watch(topic)
        tx.put(keys.topic_key(topic.name), topic.row())
        tx.events.append(TopicChanged(topic.name))
    if not is_safe_by_default:
        protect_dead_letters_before_v14(tx, topic, config_before, before)
    return _answer(tx, topic, is_new=is_new)


def _requested_config(tx: Transaction, operation: SetTopic, topic: TopicState | None) -> TopicConfig:
    """Returns the topic's settings with those of the request, before they are validated."""
    if topic is None:
        return with_settings(_default(tx, operation.topic), operation.given)
    given, wants_work_queue = operation.given, operation.later_settings().is_work_queue
    if topic.later.is_work_queue and wants_work_queue is None:
        given = for_work_queue(given)
    config = with_settings(safe_config(tx.state, topic), given)
    wants_log = wants_work_queue is False and given.retention is None and suits_work_queue(config)
    if wants_log and tx.state.cluster.version >= KEPT_MESSAGES_VERSION:
        return replace(config, retention=retention_of_log(config.retention))
    return config


def _drops_by_choice(tx: Transaction, config: TopicConfig) -> bool:
    return config.overflow != REJECT and tx.state.cluster.version >= KEPT_MESSAGES_VERSION


def _later_mistakes(later: LaterTopicSettings, config: TopicConfig, named_priority: str | None) -> list[Mistake]:
    """One sentence for each invalid setting. `named_priority` is the default priority of the request."""
    mistakes = list(later.range_mistakes())
    if (policy := later.fairness or "") not in FAIRNESS_POLICIES:
        text = f"'fairness' is {policy[:_SHOWN_CHARS_MAX]!r}; it must be {' or '.join(FAIRNESS_POLICIES)}."
        mistakes.append(("fairness", text))
    if named_priority and named_priority not in config.levels:
        shown, levels = named_priority[:_SHOWN_CHARS_MAX], _listed(config.levels)
        mistakes.append(("defaultPriority", f"'defaultPriority' is {shown!r}; the topic's levels are {levels}."))
    return mistakes


def _default(tx: Transaction, name: str) -> TopicConfig:
    """The default settings of a new topic."""
    owner = _owner(tx, name)
    return new_config(tx) if owner is None else dead_letter_config(tx, owner.config, owner.later)


def dead_letter_config(tx: Transaction, config: TopicConfig, later: LaterTopicSettings) -> TopicConfig:
    """Returns the default settings of the dead-letter topic of a topic with these settings."""
    if tx.state.cluster.version < KEPT_MESSAGES_VERSION:
        return dead_letter_config_before_v14(config, later)
    return replace(NEW_TOPIC, levels=config.levels)


def _owner(tx: Transaction, name: str) -> TopicState | None:
    """Returns the topic whose default dead-letter topic has this name, or None if no topic uses it as such."""
    topic = tx.state.topics.get(name.removesuffix(DEAD_SUFFIX)) if name.endswith(DEAD_SUFFIX) else None
    if topic is None or topic.is_dead_letters or dead_letter_topic(topic.name, topic.config) != name:
        return None
    return topic


def _claim_dead_letter_topic(tx: Transaction, config: TopicConfig, later: LaterTopicSettings) -> Refused | None:
    """Makes the topic that the setting names a dead-letter topic, or says why it can't be one."""
    name = config.dead_letter_topic
    found = tx.state.topics.get(name)
    if not name or (found is not None and found.is_dead_letters):
        return None
    if found is None:
        refusal = no_room(tx)
        if refusal is None:
            create_topic(tx, name, dead_letter_config(tx, config, later), is_dead_letters=True)
        return refusal
    if found.sqs is not None:
        return Refused("bad_request", f"'deadLetterTopic' is {name!r}, an SQS queue; name another topic")
    if found.delayed_count or any(partition.next_offset for partition in found.partitions):
        text = f"'deadLetterTopic' is {name!r}, a topic that has held ordinary messages"
        return Refused("bad_request", f"{text}; name a new topic or an existing dead-letter topic")
    found.is_dead_letters = True
    tx.put(keys.topic_key(name), found.row())
    tx.events.append(TopicChanged(name))
    return None


def refusal_of_reserved(tx: Transaction, name: str) -> Refused | None:
    """Why a publish can't create a topic with this name: it is reserved for dead letters."""
    if not name.endswith(DEAD_SUFFIX):
        return None
    text = f"names that end in {DEAD_SUFFIX!r} are reserved for dead letters"
    if _owner(tx, name) is None:
        return Refused("bad_request", f"{text}, and no topic sends its dead letters to {name!r}; choose another name")
    return Refused("bad_request", f"{text}; {name!r} is created with the first dead letter, or by a PUT request")


def _note_addition(tx: Transaction, topic: TopicState) -> None:
    """Records where each existing partition ends, before partitions are added.

    Keys may then map to other partitions, and ordered consumers need these offsets to keep each key's order (P16).
    """
    first, ends = len(topic.partitions), tuple(partition.next_offset for partition in topic.partitions)
    if any(ends):
        topic.additions[first] = ends
        tx.put(keys.addition_key(topic.number, first), AdditionRow(ends))


def delete_topic(tx: Transaction, operation: DeleteTopic) -> Done | Refused:
    """Frees the name at once; the topic's keys are erased later."""
    topic = tx.state.topics.get(operation.topic)
    if tx.is_expired(operation.not_after_ms):
        return expired(tx, operation.not_after_ms)
    if topic is None:
        return Refused("topic_not_found", f"there is no topic {operation.topic[:200]!r}")
    refusal = _precondition(operation.if_version, topic, operation.topic)
    if refusal is not None:
        return refusal
    if isinstance(operation, DeleteTopicWithLetters):
        refusal = _delete_letters(tx, topic, operation.dead_letter_topic)
        if refusal is not None:
            return refusal
    leave_behind(tx, topic)
    _unlink(tx, topic)
    return Done()


def _delete_letters(tx: Transaction, topic: TopicState, expected_name: str) -> Refused | None:
    """Deletes the topic's dead-letter topic if it has one, or returns why that must stay."""
    letters = dead_letters_of(tx.state, topic)
    if letters is None:
        return None
    if letters.name != expected_name:
        return Refused("precondition_failed", f"topic {topic.name!r} has just got another dead-letter topic; try again")
    if sharer_of(tx.state, topic, letters) is not None:
        text = f"another topic keeps its dead letters in {letters.name!r} too, so nothing was deleted"
        return Refused("precondition_failed", f"{text}; delete dead letters by their ids, and then the topic alone")
    refusal = misplaced(tx.state, letters.name)
    if refusal is None:
        _unlink(tx, letters)
    return refusal


def _unlink(tx: Transaction, topic: TopicState) -> None:
    del tx.state.topics[topic.name]
    tx.state.trimmable.pop(topic.name, None)
    tx.state.dedupe.forget(topic.number)
    tx.state.lasting_keys.forget(topic.number)
    tx.state.set_queue(topic, None)
    tx.state.schedules.remove_topic(topic.name)
    for consumer in topic.consumers.values() if topic.held_count.value or tx.state.attempt_count.value else ():
        consumer.in_flight.forget()
        consumer.attempts.forget()
    tx.delete(keys.topic_key(topic.name))
    tx.put_deletion(tx.next_number(), DeletionRow(topic.number, b""))
    tx.events.append(TopicDeleted(topic.name))


def new_config(tx: Transaction) -> TopicConfig:
    """Returns the defaults of a new topic. Before cluster version 14, the node that created it chose its retention."""
    if tx.state.cluster.version >= KEPT_MESSAGES_VERSION:
        return NEW_TOPIC
    retention_ms = min(tx.retention_default_ms, RETENTION_MS_MAX)
    return TopicConfig(retention=Retention(ms=max(retention_ms, RETENTION_MS_MIN) if retention_ms else 0))


def create_topic(
    tx: Transaction,
    name: str,
    config: TopicConfig,
    *,
    is_dead_letters: bool = False,
    later: LaterTopicSettings = LATER_TOPIC_DEFAULTS,
) -> TopicState:
    """Adds a topic with a new number. The caller has validated name, settings and room."""
    topic = new_topic(name, TopicRow(tx.next_number(), tx.log_time_ms, config), tx.state.held_count)
    topic.is_dead_letters, topic.drops_by_choice = is_dead_letters, _drops_by_choice(tx, config)
    topic.store_later(later)
    topic.created_index = tx.id_index if tx.state.cluster.version >= LEFT_BEHIND_VERSION else 0
    if not config.dead_letter_topic:
        leave_behind(tx, topic)  # An earlier release may have deleted the predecessor.
    tx.state.topics[name] = topic
    tx.state.watch(topic)
    tx.put(keys.topic_key(name), topic.row())
    tx.events.append(TopicChanged(name))
    return topic


def no_room(tx: Transaction) -> Refused | None:
    """Why there can't be another topic."""
    count, most = len(tx.state.topics) + len(tx.state.deletions), tx.limits.topics_max
    if count < most:
        return None
    text = f"there are {count} topics, including those being deleted, and topics_max is {most}"
    return Refused("overloaded", f"{text}; delete some, or raise that setting on the nodes", {TOPICS_MAX: most})


def config_mistakes(config: TopicConfig, *, partitions_max: int, delay_ms_max: int = DELAY_MS_MAX) -> list[Mistake]:
    """One sentence for each invalid setting, without regard to the topic's old settings."""
    mistakes: list[Mistake] = []
    if not 1 <= config.partitions <= partitions_max:
        text = f"'partitions' is {config.partitions}; a topic has 1 to {partitions_max} (partitions_per_topic_max)."
        mistakes.append(("partitions", text))
    levels = config.levels
    if not 1 <= len(levels) <= LEVELS_MAX:
        mistakes.append(("levels", f"'levels' has {len(levels)} names; a topic has 1 to {LEVELS_MAX} levels."))
    for index, name in enumerate(levels[: LEVELS_MAX + 1]):
        if not is_name(name):
            sentence = (
                f"Level {index} is {name[:_SHOWN_CHARS_MAX]!r}; a name has 1 to 200 of A-Z a-z 0-9 . _ - and does not "
                f"start with . or -."
            )
            mistakes.append(("levels", sentence))
        elif name in levels[:index]:
            mistakes.append(("levels", f"Level {name!r} appears more than once; give each level its own name."))
    mistakes += _scheduler_mistakes(config.scheduler) + _delivery_mistakes(config)
    return mistakes + _retry_mistakes(config.retry, delay_ms_max) + _retention_mistakes(config)


def _delivery_mistakes(config: TopicConfig) -> list[Mistake]:
    ranges = [
        ("leaseMs", config.lease_ms, LEASE_MS_MIN, LEASE_MS_MAX),
        ("maxInFlight", config.in_flight_max, 1, IN_FLIGHT_MAX),
        ("maxDeliveries", config.deliveries_max, 0, DELIVERIES_MAX),
        ("dedupeWindowMs", config.dedupe_window_ms, DEDUPE_WINDOW_MS_MIN, DEDUPE_WINDOW_MS_MAX),
    ]
    mistakes = [
        (name, f"'{name}' is {value}; it must be from {least} to {most}.")
        for name, value, least, most in ranges
        if not least <= value <= most
    ]
    name = config.dead_letter_topic
    if name and not is_name(name):
        mistakes.append(("deadLetterTopic", f"{name[:_SHOWN_CHARS_MAX]!r} can't be the name of a topic."))
    if config.consumer_start not in CONSUMER_STARTS:
        start = config.consumer_start[:_SHOWN_CHARS_MAX]
        text = f"'consumerStart' is {start!r}; it must be {' or '.join(CONSUMER_STARTS)}."
        mistakes.append(("consumerStart", text))
    return mistakes


def _retry_mistakes(retry: Retry, delay_ms_max: int) -> list[Mistake]:
    if not 0 <= retry.min_ms <= retry.max_ms <= delay_ms_max:
        text = f"'retry' waits from {retry.min_ms} to {retry.max_ms} ms; 'minMs' must be from 0 to 'maxMs', and"
        return [("retry", f"{text} 'maxMs' must be at most {delay_ms_max}.")]
    if not FACTOR_ONE <= retry.factor <= FACTOR_MAX * FACTOR_ONE:
        return [("retry", f"'retry' has a 'factor' that is not from 1 to {FACTOR_MAX}.")]
    return []


def _retention_mistakes(config: TopicConfig) -> list[Mistake]:
    retention, mistakes = config.retention, []
    for name, value, least, most in (
        ("ms", retention.ms, RETENTION_MS_MIN, RETENTION_MS_MAX),
        ("bytes", retention.bytes, RETENTION_BYTES_MIN, RETENTION_COUNT_MAX),
        ("messages", retention.messages, 1, RETENTION_COUNT_MAX),
    ):
        if value and not least <= value <= most:
            text = f"'retention' has {value} for '{name}'; it must be from {least} to {most}, or be left out."
            mistakes.append(("retention", text))
    if config.overflow not in OVERFLOWS:
        text = f"'overflow' is {config.overflow[:_SHOWN_CHARS_MAX]!r}; it must be one of {', '.join(OVERFLOWS)}."
        mistakes.append(("overflow", text))
    return mistakes


def _scheduler_mistakes(scheduler: Scheduler) -> list[Mistake]:
    policy = scheduler.policy
    if policy not in (STRICT, WEIGHTED, AGED):
        known = f"{STRICT!r}, {WEIGHTED!r} or {AGED!r}"
        return [("scheduler", f"'scheduler' has the policy {policy[:_SHOWN_CHARS_MAX]!r}; it must be {known}.")]
    if policy != WEIGHTED and scheduler.weights:
        return [("scheduler", f"'scheduler' has weights, which need the policy {WEIGHTED!r}, not {policy!r}.")]
    if policy != AGED and scheduler.overdue_after_ms:
        return [("scheduler", f"'scheduler' has overdueAfterMs, which needs the policy {AGED!r}, not {policy!r}.")]
    if policy == AGED and not scheduler.overdue_after_ms:
        text = f"'scheduler' has the policy {AGED!r} without overdueAfterMs; give a level its limit, or use {STRICT!r}."
        return [("scheduler", text)]
    for what, values in (("weights", scheduler.weights), ("limits in overdueAfterMs", scheduler.overdue_after_ms)):
        if len(values) > LEVELS_MAX:
            text = f"'scheduler' has {len(values)} {what}; a topic has 1 to {LEVELS_MAX} levels."
            return [("scheduler", text)]
    mistakes = [
        f"The weight of {name[:_SHOWN_CHARS_MAX]!r} is {weight}; it must be from 1 to {WEIGHT_MAX}."
        for name, weight in scheduler.weights
        if not 1 <= weight <= WEIGHT_MAX
    ]
    mistakes += [
        f"The overdueAfterMs of {name[:_SHOWN_CHARS_MAX]!r} is {wait_ms}; it must be from 1 to {MAX_WAIT_MS_MAX}."
        for name, wait_ms in scheduler.overdue_after_ms
        if not 1 <= wait_ms <= MAX_WAIT_MS_MAX
    ]
    return [("scheduler", sentence) for sentence in mistakes]


def unknown_level_mistakes(config: TopicConfig) -> list[Mistake]:
    """One sentence for each scheduler setting of an unknown level. Needs complete settings, not those of a request."""
    known = _listed(config.levels)
    scheduler = config.scheduler
    return [
        ("scheduler", f"'scheduler' has a {what} for {name[:_SHOWN_CHARS_MAX]!r}; the topic's levels are {known}.")
        for what, values in (("weight", scheduler.weights), ("limit", scheduler.overdue_after_ms))
        for name, _ in values
        if name not in config.levels
    ]


def change_mistakes(old: TopicConfig, new: TopicConfig) -> list[Mistake]:
    """One sentence for each setting that a topic can't change from the old to the new value."""
    mistakes: list[Mistake] = []
    if new.partitions < old.partitions:
        sentence = f"'partitions' is {new.partitions}, the topic has {old.partitions}; partitions can't be removed."
        mistakes.append(("partitions", sentence))
    if new.levels[: len(old.levels)] != old.levels:
        sentence = (
            f"'levels' is {_listed(new.levels)}, the topic has {_listed(old.levels)}; levels can't be renamed "
            "or reordered. Add new ones at the end and set 'defaultPriority', or delete the topic and create it again."
        )
        mistakes.append(("levels", sentence))
    return mistakes


def _listed(levels: Sequence[str]) -> str:
    return f"[{', '.join(levels)}]"


def dead_letter_count(state: State, topic: TopicState) -> int:
    """Returns the number of messages in its dead-letter topic, without those of deleted topics of its name."""
    found = dead_letters_of(state, topic)
    return 0 if found is None else found.retained_count - found.tombstone_count - left_behind_count(found, topic.name)


def _answer(tx: Transaction, topic: TopicState, *, is_new: bool) -> TopicSet:
    return TopicSet(
        topic=topic.name,
        created_ms=topic.created_ms,
        version=topic.version,
        config=topic.config,
        is_new=is_new,
        is_dead_letters=topic.is_dead_letters,
        dead_letter_count=dead_letter_count(tx.state, topic),
        retained_count=topic.retained_count,
        retained_bytes=topic.retained_bytes,
        delayed_count=topic.delayed_count,
        later=topic.later_settings,
    )


def _refused_early(tx: Transaction, operation: SetTopic, topic: TopicState | None) -> Refused | None:
    if tx.is_expired(operation.not_after_ms):
        return expired(tx, operation.not_after_ms)
    if topic is None and operation.is_change:
        return Refused("topic_not_found", f"there is no topic {operation.topic[:200]!r}")
    refusal = _precondition(operation.if_version, topic, operation.topic)
    if refusal is not None or topic is not None:
        return refusal
    if not is_name(operation.topic):
        return Refused("bad_request", f"{operation.topic[:200]!r} can't be the name of a topic")
    refusal = refusal_of_reserved(tx, operation.topic) if _owner(tx, operation.topic) is None else None
    return refusal or no_room(tx)


def _precondition(if_version: int, topic: TopicState | None, name: str) -> Refused | None:
    if topic is None:
        if if_version in (ANY_VERSION, MISSING_VERSION):
            return None
        return Refused("precondition_failed", f"there is no topic {name[:200]!r}")
    if if_version in (ANY_VERSION, EXISTING_VERSION, topic.version):
        return None
    if if_version == MISSING_VERSION:
        return Refused("precondition_failed", f"topic {name!r} already exists")
    return Refused("precondition_failed", f"topic {name!r} has changed since it was read; read it again")
