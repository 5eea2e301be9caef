"""Work queues: topics that remove finished jobs, and drop no unfinished or failed one unless their owner asks for that.

Rules (P15):
- A work queue has `retention.acked` and the overflow `reject`. A topic that loses either is no work queue.
- A new retention replaces all limits, as on any topic. One that has only sizes keeps `acked`.
- Its dead letters are not dropped by default. They count toward the queue's own limits instead (`admission.py`).
- Its consumers don't expire (`abandoned.py`).
- Those two settings alone don't make a topic a work queue, even if an older release created it. It must have been
  declared as one.
"""

from __future__ import annotations

from msgspec.structs import replace

from falconq_cluster.machine.events import TopicChanged
from falconq_cluster.machine.format import keys
from falconq_cluster.machine.later_settings import LaterTopicSettings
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


def for_work_queue(given: TopicSettings) -> TopicSettings:
    """Returns a request's settings, adjusted for a topic that is currently a work queue."""
    if given.retention is None or given.overflow not in (None, REJECT):
        return given
    return replace(given, retention=changed_retention(given.retention))


def changed_retention(given: Retention) -> Retention:
    """Returns a work queue's new retention. It keeps `acked` if finished jobs would otherwise fill it for ever."""
    return replace(given, acked=True) if (given.bytes or given.messages) and not given.ms else given


def suits_work_queue(config: TopicConfig) -> bool:
    return config.retention.acked and config.overflow == REJECT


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
