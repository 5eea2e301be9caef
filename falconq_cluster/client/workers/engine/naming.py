"""Finds the consumer of a worker that names none, before its first pull and after its topic was deleted.

The worker waits while its topic is missing. If it pulled at once, it would create the consumer `default`, although the
topic may come with a consumer of its own, as an SQS queue does. `falconq apply` creates its consumers just after their
topics, so a worker that has seen its topic appear also waits a moment for those. Only the worker of a `Queue` starts
without its topic, because its first pull creates that.
"""

import asyncio

from falconq_cluster.client.calls.only_consumer import choose_for_worker, consumer_names
from falconq_cluster.client.errors import ConsumerNotFound, ProblemError, TopicNotFound
from falconq_cluster.client.log import log
from falconq_cluster.client.workers.engine.plan import RunState
from falconq_cluster.client.workers.leasing.leases import PAUSE_S, is_transient
from falconq_cluster.common.only_consumer import DEFAULT, SQS_CONSUMER

LOOK_S = 0.5
"""How often a worker looks for a topic that is missing."""
LOOKS_FOR_CONSUMER = 6
"""Once a missing topic has appeared, a worker looks this many times for its consumer before it creates it or stops."""
TIMEOUT_S = 7.0
"""The timeout of each lookup, except in `drain`. It bounds how long a shard that is down delays a `Spread`'s worker."""


async def find_consumer(state: RunState, stopped: asyncio.Event, *, was_missing: bool = False) -> bool:
    """Waits for the worker's topic, and gives `state` its consumer. The topics of a `Spread` share one.

    `was_missing` says that a pull has just found no topic. Returns False if the worker is stopped first, or if a drain,
    which looks only once, finds no topic. Raises: ProblemError.
    """
    found = asyncio.create_task(_consumer(state, was_missing=was_missing))
    stopping = asyncio.create_task(stopped.wait())
    try:
        await asyncio.wait([found, stopping], return_when=asyncio.FIRST_COMPLETED)
    finally:
        found.cancel()
        stopping.cancel()
    if not found.done() or (consumer := found.result()) is None:
        return False
    state.name_consumer(consumer)
    return True


async def _consumer(state: RunState, *, was_missing: bool) -> str | None:
    name, timeout_s = state.source.topic, (state.is_draining and state.timeout_s) or TIMEOUT_S

    async def look(topic: str) -> list[str] | ProblemError:
        try:
            return await state.ask(consumer_names(topic), timeout_s)
        except ProblemError as error:
            return error

    looks_left = LOOKS_FOR_CONSUMER if was_missing else 0
    while True:
        results = await asyncio.gather(*(look(each.topic) for each in state.sources))
        found = [each for each in results if isinstance(each, list)]
        errors = [each for each in results if not isinstance(each, list | TopicNotFound)]
        for error in errors:
            if state.is_draining or not is_transient(error):
                raise error
        state.is_connected = not errors
        names = set[str]().union(*found)
        has_own = (state.plan.consumer or DEFAULT) in names or names == {SQS_CONSUMER}
        if has_own or (found and not looks_left and (names or not errors)):
            return state.plan.consumer or choose_for_worker(name, names)
        if state.plan.handling.creates_topic and not (errors or was_missing):
            return DEFAULT
        if not errors:
            looks_left = looks_left - 1 if found else LOOKS_FOR_CONSUMER
        if state.is_draining:
            return None
        if errors:
            text = "The consumer of topic %s could not be looked up, and that will be retried: %s"
            log.warning(text, name, errors[0])
        await asyncio.sleep(PAUSE_S if errors else LOOK_S)


def no_consumer(topic: str) -> ConsumerNotFound:
    """Returns the error of a worker that names no consumer, and whose pull may not create one."""
    text = f"topic {topic} has no consumer for this worker, and its autoCreateConsumers is false"
    return ConsumerNotFound(f"{text}; create one, as with `falconq consumer set {topic}`")
