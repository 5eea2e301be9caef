"""Work queues: topics that remove finished jobs, and drop no unfinished or failed one unless their owner asks for that.

Rules (P15):
- A work queue has `retention.acked` and the overflow `reject`. It keeps them until a request names another overflow,
  or says that it is no work queue.
- Its dead letters are not dropped by default. They count toward the queue's own limits instead (`admission.py`).
- Its consumers don't expire (`abandoned.py`).
- Those two settings alone don't make a topic a work queue, even if an older release created it. It must have been
  declared as one.
"""

from __future__ import annotations

from msgspec.structs import asdict, replace

from falconq_cluster.machine.events import TopicChanged
from falconq_cluster.machine.format import keys
from falconq_cluster.machine.later_settings import LaterTopicSettings, Mistake
from falconq_cluster.machine.state.state import State, TopicState
from falconq_cluster.machine.stored_settings import (
    DEAD_SUFFIX,
    DROP_OLDEST,
    REJECT,
    Retention,
    TopicConfig,
    TopicSettings,
    dead_letter_config,
    dead_letter_topic,
)
from falconq_cluster.machine.transaction import Transaction


def for_work_queue(
    topic: TopicState, given: TopicSettings, later: LaterTopicSettings
) -> tuple[TopicSettings, LaterTopicSettings]:
    """Returns a request's settings, adjusted for a topic that is currently a work queue."""
    if later.is_work_queue is not None:
        return given, later
    if given.overflow not in (None, REJECT):
        return given, replace(later, is_work_queue=False)
    if given.retention is None:
        return given, later
    return replace(given, retention=changed_retention(topic.config.retention, given.retention)), later


def changed_retention(before: Retention, given: Retention) -> Retention:
    """Returns a work queue's new retention, which always has `acked`.

    If `given` has limits but no `acked`, only those limits change. Otherwise it replaces all limits.
    """
    named = {name: limit for name, limit in asdict(given).items() if limit}
    return replace(before, **named) if named and not given.acked else replace(given, acked=True)


def work_queue_mistakes(config: TopicConfig) -> list[Mistake]:
    if config.retention.acked and config.overflow == REJECT:
        return []
    return [("workQueue", f"A work queue needs 'retention.acked' and the overflow {REJECT!r}.")]


def bounds_dead_letters(config: TopicConfig, later: LaterTopicSettings) -> bool:
    """Whether a topic with these settings limits its dead letters itself, so that none has to be dropped for size."""
    return bool(later.is_work_queue and (config.retention.bytes or config.retention.messages))


def default_for_dead_letters(config: TopicConfig, later: LaterTopicSettings) -> TopicConfig:
    """Returns the default settings of the dead-letter topic of a topic with these settings."""
    if not later.is_work_queue:
        return dead_letter_config(config.levels)
    return TopicConfig(levels=config.levels, overflow=REJECT if bounds_dead_letters(config, later) else DROP_OLDEST)


def protect_dead_letters(
    tx: Transaction, queue: TopicState, config_before: TopicConfig, before: LaterTopicSettings
) -> None:
    """Removes the defaults that would drop dead letters, once a topic becomes a work queue or gets a size limit.

    A dead-letter topic with another name may serve other topics too, so it stays as it is.
    """
    letters = dead_letters_of(tx.state, queue)
    if letters is None or letters.name != queue.name + DEAD_SUFFIX or not queue.later.is_work_queue:
        return
    config = letters.config
    if not before.is_work_queue and config == dead_letter_config(config.levels):
        config = replace(config, retention=Retention())
    if bounds_dead_letters(queue.config, queue.later) and not bounds_dead_letters(config_before, before):
        config = replace(config, overflow=REJECT)
    if config != letters.config:
        letters.configure(config, tx.next_number())
        tx.state.watch(letters)
        tx.put(keys.topic_key(letters.name), letters.row())
        tx.events.append(TopicChanged(letters.name))


def dead_letters_of(state: State, topic: TopicState) -> TopicState | None:
    """Returns the topic's dead-letter topic, if that exists."""
    found = None if topic.is_dead_letters else state.topics.get(dead_letter_topic(topic.name, topic.config))
    return found if found is not None and found.is_dead_letters else None
