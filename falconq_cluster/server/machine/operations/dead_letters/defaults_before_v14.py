"""The default settings of dead-letter topics before cluster version 14, which only a work queue's did not drop."""

from msgspec.structs import replace

from falconq_cluster.server.machine.events import TopicChanged
from falconq_cluster.server.machine.format import keys
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.operations.work_queues import dead_letters_of
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import (
    DEAD_SUFFIX,
    DROP_OLDEST,
    REJECT,
    RETENTION_DEFAULT_MS,
    Retention,
    TopicConfig,
)
from falconq_cluster.server.machine.transaction import Transaction


def _ordinary_config(levels: tuple[str, ...]) -> TopicConfig:
    return TopicConfig(levels=levels, retention=Retention(ms=RETENTION_DEFAULT_MS))


def _bounds_dead_letters(config: TopicConfig, later: LaterTopicSettings) -> bool:
    """Whether a topic with these settings limits its dead letters itself, so that none has to be dropped for size."""
    return bool(later.is_work_queue and (config.retention.bytes or config.retention.messages))


def dead_letter_config_before_v14(config: TopicConfig, later: LaterTopicSettings) -> TopicConfig:
    """Returns the default settings of the dead-letter topic of a topic with these settings."""
    if not later.is_work_queue:
        return _ordinary_config(config.levels)
    return TopicConfig(levels=config.levels, overflow=REJECT if _bounds_dead_letters(config, later) else DROP_OLDEST)


def protect_dead_letters_before_v14(
    tx: Transaction, queue: TopicState, config_before: TopicConfig, before: LaterTopicSettings
) -> None:
    """Removes the defaults that would drop dead letters, once a topic becomes a work queue or gets a size limit.

    A dead-letter topic with another name may serve other topics too, so it stays as it is.
    """
    letters = dead_letters_of(tx.state, queue)
    if letters is None or letters.name != queue.name + DEAD_SUFFIX or not queue.later.is_work_queue:
        return
    config = letters.config
    if not before.is_work_queue and config == _ordinary_config(config.levels):
        config = replace(config, retention=Retention())
    if _bounds_dead_letters(queue.config, queue.later) and not _bounds_dead_letters(config_before, before):
        config = replace(config, overflow=REJECT)
    if config != letters.config:
        letters.configure(config, tx.next_number())
        tx.state.watch(letters)
        tx.put(keys.topic_key(letters.name), letters.row())
        tx.events.append(TopicChanged(letters.name))
