"""Finds the consumer of a worker that names none, and creates the topic of a `Queue`, before the first pull.

The worker waits while its topic is missing. If it pulled at once, it would create the consumer `default`, although the
topic may come with a consumer of its own, as an SQS queue does. `falconq apply` creates its consumers just after their
topics, so a worker that has seen its topic appear also waits a moment for those.
"""

from __future__ import annotations

import asyncio

from falconq_cluster.client.calls.only_consumer import choose, consumer_names
from falconq_cluster.client.errors import ConsumerNotFound, ProblemError, TopicNotFound
from falconq_cluster.client.log import log
from falconq_cluster.client.workers.leases import PAUSE_S, is_transient
from falconq_cluster.client.workers.plan import RunState

LOOK_S = 0.5
"""How often a worker looks for a topic that is missing."""
LOOKS_FOR_CONSUMER = 6
"""Once a missing topic has appeared, a worker looks this many times for a consumer before it creates one."""
TIMEOUT_S = 7.0
"""The timeout of each lookup, except in `drain`. It bounds how long a shard that is down delays a `Spread`'s worker."""


async def find_consumer(state: RunState) -> str | None:
    """Returns the consumer of the worker's topics, which share one if they are a `Spread`.

    It tries until it knows. A drain looks only once, and gets None if no topic exists. Raises: ProblemError.
    """
    name, timeout_s = state.source.topic, (state.is_draining and state.timeout_s) or TIMEOUT_S
    if state.plan.is_of_queue:
        await _ensure_queue(state, timeout_s)
    if state.plan.consumer is not None:
        return state.plan.consumer

    async def look(topic: str) -> list[str] | ProblemError:
        try:
            return await state.ask(consumer_names(topic), timeout_s)
        except ProblemError as error:
            return error

    looks_left = 0
    while True:
        results = await asyncio.gather(*(look(each.topic) for each in state.sources))
        found = [each for each in results if isinstance(each, list)]
        errors = [each for each in results if not isinstance(each, list | TopicNotFound)]
        for error in errors:
            if state.is_draining or not is_transient(error):
                raise error
        state.is_connected = not errors
        if any(found) or (found and not errors and not looks_left):
            return choose(name, set[str]().union(*found))
        if not errors:
            looks_left = looks_left - 1 if found else LOOKS_FOR_CONSUMER
        if state.is_draining:
            return None
        if errors:
            text = "The consumer of topic %s could not be looked up, and that will be retried: %s"
            log.warning(text, name, errors[0])
        await asyncio.sleep(PAUSE_S if errors else LOOK_S)


async def _ensure_queue(state: RunState, timeout_s: float) -> None:
    """Tries until the cluster responds, or once in a drain. Unless the topic is a work queue then, it warns once."""
    name = state.source.topic
    while True:
        try:
            await state.ensure_queue(name, timeout_s)
            break
        except ProblemError as error:
            if state.is_draining:
                raise
            log.warning("Topic %s could not be looked up, and that will be retried: %s", name, error)
            await asyncio.sleep(PAUSE_S)
    if (topic := state.work_queues.topic(name)) is None:
        text = "This worker's token can neither find nor create topic %s. If it is missing, declare %s in a topic file."
    elif not topic.settings.get("workQueue"):
        text = "Topic %s is no work queue, so it may drop unfinished jobs. Run `falconq topic set %s workQueue=true`."
    else:
        return
    if text not in state.plan.warnings:
        state.plan.warnings.add(text)
        log.warning(text, name, name)


def no_consumer(topic: str) -> ConsumerNotFound:
    """Returns the error of a worker that names no consumer, and whose pull may not create one."""
    text = f"topic {topic} has no consumer for this worker, and its autoCreateConsumers is false"
    return ConsumerNotFound(f"{text}; create one, as with `falconq consumer set {topic}`")
