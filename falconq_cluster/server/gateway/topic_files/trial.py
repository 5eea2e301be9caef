"""Tries a declaration's changes in order, so that one which the cluster would refuse half way changes nothing.

A setting can contradict the cluster, or an earlier change of the same declaration. Like the dry run of a single topic,
the trial applies the machine's own operations to a scratch state, so no rule is repeated here. That state has no
messages, and none of the limits that are settings of a node.

Each change gets a new scratch state with only the topics that it needs. Between changes only their settings are kept,
because the partitions of thousands of topics would fill the node's memory.
"""

import msgspec

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.consumers import ConsumerRequest
from falconq_cluster.server.broker.consumers import set_operation
from falconq_cluster.server.broker.dry_runs import scratch_transaction
from falconq_cluster.server.broker.schedules.cron import check_steps
from falconq_cluster.server.broker.schedules.runs import part_of
from falconq_cluster.server.broker.settings_copies import TopicCopy, add_consumer_copy, add_topic_copy, copy_settings
from falconq_cluster.server.broker.settings_operations import topic_operation, why_not_dead_letter_topic
from falconq_cluster.server.gateway.parsing.consumer_settings import (
    ConsumerBody,
    read_consumer_settings,
    read_later_settings,
)
from falconq_cluster.server.gateway.parsing.schedule_settings import read_schedule
from falconq_cluster.server.gateway.parsing.topic_settings import read_settings
from falconq_cluster.server.gateway.topic_files.cluster import Cluster
from falconq_cluster.server.gateway.topic_files.queues import TAGS, attributes_of
from falconq_cluster.server.gateway.topic_files.reading import DEPTH_MAX
from falconq_cluster.server.gateway.topic_files.wanted import Change
from falconq_cluster.server.machine.commands.base import NO_DEADLINE, Refused
from falconq_cluster.server.machine.commands.sqs import NO_QUEUE, SetQueue
from falconq_cluster.server.machine.commands.topics import ANY_VERSION, SetTopic
from falconq_cluster.server.machine.operations.consumers import manage_consumer
from falconq_cluster.server.machine.operations.sqs.queues import manage_queue
from falconq_cluster.server.machine.operations.topics import set_topic
from falconq_cluster.server.machine.state.sqs_queues import is_fifo, queue_name
from falconq_cluster.server.machine.state.state import TopicState
from falconq_cluster.server.machine.stored_settings import DEAD_SUFFIX, TopicConfig
from falconq_cluster.server.machine.versions import LATEST_VERSION
from falconq_cluster.server.sqs.queue_settings import changed, config_of, default_attributes, target_problem


class _HiddenError(Exception):
    """The change depends on a topic that the token may not see."""


class Trial:
    """Takes the changes of one declaration in their order. It only reads from the cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._tx = scratch_transaction(LATEST_VERSION)
        self._copies: dict[str, TopicCopy] = {}
        """The settings of each topic that exists after the changes so far, if it was looked up or created."""
        self._versions: dict[str, int] = {}
        """The cluster version at the home of each topic that was looked up."""
        self._undecided: set[str] = set()
        """The topics whose settings are not known after a change, so that nothing can be said about later ones."""

    async def refusal(self, change: Change) -> str | None:
        """Tries the change, and returns why the cluster would refuse it. Raises: FalconQError."""
        wanted = change.wanted
        if wanted.topic in self._undecided:
            return None
        self._begin_change()
        try:
            reason = await self._try(change)
        except _HiddenError:
            self._undecided.add(wanted.topic)
            return None
        if reason and wanted.consumer is None and wanted.schedule is None:
            self._undecided.add(wanted.topic)
        return reason

    async def configs_around(self, change: Change) -> tuple[TopicConfig, TopicConfig] | None:
        """Tries a change of an existing topic. Returns its settings before and after, or None if it can't be made."""
        try:
            topic = await self._topic(change.wanted.topic)
            if topic is None:
                return None
            before = topic.config
            reason = await self._set_topic(change)
        except _HiddenError:
            return None
        return None if reason else (before, topic.config)

    def _begin_change(self) -> None:
        """Keeps the settings that the last change has left, and empties the scratch state."""
        for name in self._tx.state.topics:
            copy = copy_settings(self._tx.state, name, "").topic
            assert copy is not None
            self._copies[name] = copy
        self._tx = scratch_transaction(LATEST_VERSION)

    async def _try(self, change: Change) -> str | None:
        wanted = change.wanted
        topic = await self._topic(wanted.topic)
        if wanted.queue is not None:
            return await self._set_queue(topic, change)
        if wanted.is_topic:
            return await self._set_topic(change)
        if topic is None:
            return "its topic has just been deleted; try again"
        if wanted.consumer is not None:
            return await self._set_consumer(topic, wanted.consumer, change)
        return _schedule_refusal(topic, change)

    async def _set_topic(self, change: Change) -> str | None:
        name = change.wanted.topic
        given, later = read_settings(msgspec.json.encode(change.settings), depth_max=DEPTH_MAX)
        is_new = name not in self._tx.state.topics
        defaults = self._cluster.service.topic_defaults
        if is_new and name.endswith(DEAD_SUFFIX):
            await self._topic(name.removesuffix(DEAD_SUFFIX))
        elif is_new and defaults is not None:
            given, later = defaults.fill(given, later)
        if target := given.dead_letter_topic:
            await self._topic(target)
            await self._topic(target.removesuffix(DEAD_SUFFIX))
            if reason := why_not_dead_letter_topic(self._tx.state.topics.get, name, target):
                return reason
        operation = SetTopic(NO_DEADLINE, name, ANY_VERSION, is_change=False, given=given)
        operation = topic_operation(operation, later, self._versions[name])
        return self._too_new(name, operation.needed_version) or _reason(set_topic(self._tx, operation))

    async def _set_consumer(self, topic: TopicState, name: str, change: Change) -> str | None:
        copied = None if change.before is None else await self._cluster.copy_settings(topic.name, name)
        if copied is not None and copied.consumer is not None:
            if "ordering" in change.settings and copied.consumer.has_unsettled:
                return "it has messages in flight, so its ordering can't change; settle them first"
            if name not in topic.consumers:
                add_consumer_copy(self._tx, topic, name, copied.consumer)
        body = msgspec.json.decode(msgspec.json.encode(change.settings), type=ConsumerBody, strict=False)
        request = ConsumerRequest(
            topic=topic.name,
            consumer=name,
            given=read_consumer_settings(body),
            later=read_later_settings(body),
            deadline_ms=NO_DEADLINE,
        )
        operation = set_operation(request, (0,) * topic.config.partitions, self._versions[topic.name])
        return self._too_new(topic.name, operation.needed_version) or _reason(manage_consumer(self._tx, operation))

    async def _set_queue(self, topic: TopicState | None, change: Change) -> str | None:
        name = change.wanted.topic
        old = config_of(default_attributes(is_fifo=is_fifo(name)), {})
        version = NO_QUEUE
        if topic is not None and topic.sqs is not None:
            old = topic.sqs.config
            version = topic.sqs.version
        try:
            config = changed(old, attributes_of(change.settings), change.settings.get(TAGS, {}))
        except FalconQError as error:
            return error.message
        is_new_target = config.dead_letter_topic not in ("", old.dead_letter_topic)
        if is_new_target and config.dead_letter_topic not in self._undecided:
            target = await self._topic(config.dead_letter_topic)
            attributes = target.sqs.config.attributes if target and target.sqs else None
            if problem := target_problem(queue_name(name), config, attributes):
                return problem
        return _reason(manage_queue(self._tx, SetQueue(NO_DEADLINE, name, version, config)))

    def _too_new(self, topic: str, needed: int) -> str | None:
        """Returns why the topic's shard lacks an operation."""
        version = self._versions[topic]
        if needed <= version:
            return None
        return f"it needs cluster version {needed}, and the cluster has {version}; upgrade all nodes first"

    async def _topic(self, name: str) -> TopicState | None:
        """Returns the topic after the changes so far. It is copied from its home when it is first needed."""
        topics = self._tx.state.topics
        if name not in self._versions:
            copied = await self._cluster.copy_settings(name)
            if copied is None:
                raise _HiddenError
            self._versions[name] = copied.version
            if copied.topic is not None:
                self._copies.setdefault(name, copied.topic)
        if name in self._copies and name not in topics:
            add_topic_copy(self._tx, name, self._copies[name])
        return topics.get(name)


def _schedule_refusal(topic: TopicState, change: Change) -> str | None:
    wanted = change.wanted
    assert wanted.schedule is not None
    if topic.is_dead_letters:
        return f"topic {topic.name!r} holds dead letters, so it can't have a schedule"
    body = msgspec.json.encode(wanted.schedule_settings(topic.config.levels))
    try:
        settings = read_schedule(body, depth_max=DEPTH_MAX)
        part_of(topic, wanted.schedule, settings.message, 0)
        if settings.timing.cron != (change.before or {}).get("cron"):
            check_steps(settings.timing.cron)
    except FalconQError as error:
        return error.message
    return None


def _reason(result: object) -> str | None:
    return result.detail if isinstance(result, Refused) else None
