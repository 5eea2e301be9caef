"""Makes topics safe that got their settings before cluster version 14, when the default was to drop old messages.

Rules (P15, P18):
- A topic that has exactly the old default, which is 14 days with `drop-oldest`, gets the overflow `reject`. A topic
  with other limits keeps its overflow, because a ring buffer must not begin to refuse publishes.
- A dead-letter topic without any limits gets `reject` too. It would otherwise begin to drop once it gets a limit.
- A topic with `retention.acked` and `reject` becomes a work queue, even if nobody has declared it as one.
- Each `ApplyRetention` converts the topics that it names before it trims them. So the entries are bounded, no message
  is dropped while a topic waits for its turn, and topics that arrive from an older shard are converted too.
"""

from msgspec.structs import replace

from falconq_cluster.server.machine.events import TopicChanged
from falconq_cluster.server.machine.operations.work_queues import suits_work_queue
from falconq_cluster.server.machine.state.state import State, TopicState
from falconq_cluster.server.machine.stored_settings import DROP_OLDEST, NEW_TOPIC, REJECT, Retention, TopicConfig
from falconq_cluster.server.machine.transaction import Transaction
from falconq_cluster.server.machine.versions import KEPT_LETTERS_VERSION, KEPT_MESSAGES_VERSION


def safe_config(state: State, topic: TopicState) -> TopicConfig:
    """Returns the topic's settings as they are after its conversion."""
    config = topic.config
    has_no_limits = config.retention == Retention()
    is_of_work_queue = topic.is_dead_letters and has_no_limits and state.cluster.version >= KEPT_LETTERS_VERSION
    is_old_default = config.overflow == DROP_OLDEST and (config.retention == NEW_TOPIC.retention or is_of_work_queue)
    is_queue = topic.sqs is not None and topic.sqs.owns_topic
    if is_old_default and not (topic.drops_by_choice or is_queue) and state.cluster.version >= KEPT_MESSAGES_VERSION:
        return replace(config, overflow=REJECT)
    return config


def awaits_conversion(state: State, topic: TopicState) -> bool:
    if state.cluster.version < KEPT_MESSAGES_VERSION:
        return False
    lacks_flag = suits_work_queue(topic.config) and not topic.later.is_work_queue
    return lacks_flag or safe_config(state, topic) != topic.config


def convert(tx: Transaction, topic: TopicState) -> None:
    """Converts the topic, unless it needs no conversion."""
    if awaits_conversion(tx.state, topic):
        topic.configure(safe_config(tx.state, topic), tx.next_number())
        topic.store_later(replace(topic.later_settings, is_work_queue=suits_work_queue(topic.config)))
        tx.topic_changed(topic)
        tx.events.append(TopicChanged(topic.name))
