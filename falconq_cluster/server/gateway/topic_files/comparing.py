"""Compares a declaration with the cluster. Only the settings that it names are compared."""

from dataclasses import replace
from typing import Any
from urllib.parse import quote

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.common.only_consumer import DEFAULT, SHOWN_NAMES_MAX, SQS_CONSUMER, UNNAMED, choose_for_worker
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.topic_defaults import NO_DEFAULTS, TopicDefaults
from falconq_cluster.server.gateway.parsing.topic_settings import (
    SQS_QUEUE,
    WORK_QUEUE,
    mean_the_same,
    retention_of_work_queue,
)
from falconq_cluster.server.gateway.topic_files.cluster import Cluster
from falconq_cluster.server.gateway.topic_files.own_defaults import with_own_defaults
from falconq_cluster.server.gateway.topic_files.queues import TAGS, dead_letter_queue, differences, keeps_longer
from falconq_cluster.server.gateway.topic_files.schedules import deletions, schedule_change
from falconq_cluster.server.gateway.topic_files.wanted import Change, Declaration, Wanted, Warn
from falconq_cluster.server.machine.later_settings import LATER_TOPIC_DEFAULTS
from falconq_cluster.server.machine.state.sqs_queues import topic_of
from falconq_cluster.server.machine.stored_settings import DEAD_SUFFIX, REJECT

_HIDDEN_DEFAULTS = {each.name: each.default for each in LATER_TOPIC_DEFAULTS.declared().values() if not each.default}


class Comparison:
    """Finds the changes that one declaration needs."""

    def __init__(self, cluster: Cluster, declaration: Declaration, defaults: TopicDefaults | None, warn: Warn) -> None:
        """New topics get `defaults` in place of those of the nodes, unless that is None."""
        self._cluster = cluster
        self._api = cluster.api
        self._declaration = declaration
        self._defaults = defaults
        self._warn = warn
        self._new_topics: set[str] = set()
        self._queue_topics = {each.topic for each in declaration.queues}
        """The topics of the declared queues, and the compared topics that are queues already."""

    async def changes(self) -> list[Change]:
        """Returns the changes in the order in which to make them. Raises: ValueError, FalconQError."""
        found = []
        for each in (*self._declaration.queues, *self._declaration.others):
            if change := await self._change(each):
                found.append(change)
            await self._cluster.rest()
        return found + await deletions(self._cluster, self._declaration)

    async def _change(self, wanted: Wanted) -> Change | None:
        if wanted.queue is not None:
            return await self._queue_change(wanted)
        if wanted.schedule is not None:
            return await schedule_change(self._cluster, wanted)
        if wanted.consumer is not None:
            return await self._consumer_change(await self._named(wanted))
        return await self._topic_change(wanted)

    async def _queue_change(self, wanted: Wanted) -> Change | None:
        current = await self._api.find(wanted.path)
        target = dead_letter_queue(wanted.settings)
        if target is not None and not await self._will_be_queue(topic_of(target)):
            raise ValueError(f"{wanted.name}: its dead-letter queue {target} does not exist; add it to 'queues'")
        if current is None:
            return Change(wanted, None, wanted.settings)
        if keeps_longer(current, wanted.settings):
            text = f"{wanted.name} keeps the longer retention of its topic, which was there first"
            self._warn(f"{text}; change that instead")
        other = differences(current, wanted.settings)
        tags = {key: current[TAGS].get(key) for key in other.get(TAGS, ())}
        return Change(wanted, current["attributes"] | {TAGS: tags}, other) if other else None

    async def _will_be_queue(self, topic: str) -> bool:
        if topic in self._queue_topics:
            return True
        return await self._api.find(f"/v1/topics/{quote(topic, safe='')}/sqs-queue") is not None

    async def _topic_change(self, wanted: Wanted) -> Change | None:
        current = await self._api.find(wanted.path)
        if current is not None:
            if current.get(SQS_QUEUE):
                self._queue_topics.add(wanted.topic)
            return _difference(wanted, _HIDDEN_DEFAULTS | current)
        self._new_topics.add(wanted.topic)
        is_plain = wanted.topic not in self._queue_topics and not wanted.topic.endswith(DEAD_SUFFIX)
        if self._defaults is not None and is_plain:
            running = self._cluster.service.topic_defaults or NO_DEFAULTS
            wanted = replace(wanted, settings=with_own_defaults(wanted.settings, self._defaults, running.shown))
        return Change(wanted, None, wanted.settings)

    async def _consumer_change(self, wanted: Wanted) -> Change | None:
        if wanted.consumer == SQS_CONSUMER and wanted.topic not in self._queue_topics:
            self._warn(f"{wanted.name} does not make an SQS queue; to get one, name {wanted.topic} under 'queues'")
        current = None if wanted.topic in self._new_topics else await self._api.find(wanted.path)
        return Change(wanted, None, wanted.settings) if current is None else _difference(wanted, current)

    async def _named(self, wanted: Wanted) -> Wanted:
        """Gives the key `consumer` the name of the consumer that a worker without a name uses. Raises: ValueError."""
        if wanted.consumer != UNNAMED:
            return wanted
        if not self._cluster.caller.may(Role.CONSUME, wanted.topic):
            return wanted  # The token may not list the consumers, so the consumer's route must choose.
        names = await self._consumer_names(wanted.topic)
        try:
            return replace(wanted, consumer=choose_for_worker(wanted.topic, names))
        except FalconQError as error:
            listed = ", ".join(sorted(names))
            text = f"'consumer' means the consumer {DEFAULT}, but topic {wanted.topic} has only {listed}"
            raise ValueError(f"{text}; put the settings under 'consumers', with the name that they are for") from error

    async def _consumer_names(self, topic: str) -> set[str]:
        """Returns enough of the topic's consumers to choose one."""
        path = f"/v1/topics/{topic}/consumers"
        page = await self._api.find(path, f"max={SHOWN_NAMES_MAX + 1}") or {"consumers": []}
        names = {each["consumer"] for each in page["consumers"]}
        if len(names) > SHOWN_NAMES_MAX and await self._api.find(f"{path}/{DEFAULT}") is not None:
            names.add(DEFAULT)
        if topic in self._queue_topics:
            names.add(SQS_CONSUMER)
        return names


def _difference(wanted: Wanted, before: dict[str, Any]) -> Change | None:
    """Returns how an existing topic or consumer differs, if it does."""
    other = {name: new for name, new in wanted.settings.items() if not _is_same(wanted, name, before)}
    if before.get("expireAfterMs") and "expireAfterMs" not in wanted.settings:
        other["expireAfterMs"] = 0  # The result must not depend on whether a worker's pull came first.
    return Change(wanted, before, other) if other else None


def _is_same(wanted: Wanted, name: str, before: dict[str, Any]) -> bool:
    """Compares values as a node reads them, since the file may leave out the defaults that a node reports."""
    old, new = before.get(name), wanted.settings[name]
    after = before | wanted.settings
    if name == "retention" and after.get(WORK_QUEUE) and after["overflow"] == REJECT:
        new = retention_of_work_queue(new)
    if name == "deadLetterTopic" and new == "":
        new = f"{wanted.topic}.dead"
    return old == new or (
        isinstance(new, dict) and name not in ("rate", "ratePerKey") and mean_the_same(name, old or {}, new)
    )
