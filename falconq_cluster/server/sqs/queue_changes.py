"""Checks and stores the settings of queues, for the SQS port and the native one."""

from collections.abc import Collection

from falconq_cluster.server.broker.sqs_queues import QueueService
from falconq_cluster.server.gateway.http.moves import check_may_move
from falconq_cluster.server.machine.commands.sqs import QueueConfig
from falconq_cluster.server.machine.state.sqs_queues import topic_of
from falconq_cluster.server.machine.views.sqs_queues import QueueView
from falconq_cluster.server.sqs import queue_settings as settings
from falconq_cluster.server.sqs.context import QueueContext
from falconq_cluster.server.sqs.errors import no_such_queue
from falconq_cluster.server.sqs.protocol.errors import invalid_value


async def latest_queue(queues: QueueService, name: str, arn_parameter: str = "") -> QueueView:
    """Returns the queue after catching up with the leader, since another node may just have changed it.

    Raises: `no_such_queue` if the queue does not exist, or not_ready if this node can't tell.
    """
    queue = await queues.latest(lambda: queues.views.queue(topic_of(name)))
    if queue is None:
        raise no_such_queue(arn_parameter)
    return queue


def in_force(queue: QueueView) -> settings.Attributes:
    """Returns the queue's attributes, with the retention taken from its topic.

    Unlimited retention is shown as the longest period that SQS allows.
    """
    seconds = queue.retention_ms // 1000 or settings.RETENTION_S_MAX
    return {**queue.row.config.attributes, settings.RETENTION: str(seconds)}


class QueueChanges:
    """The steps that every change of a queue takes."""

    def __init__(self, queues: QueueService) -> None:
        self._queues = queues

    async def store(self, context: QueueContext, version: int, config: QueueConfig, *, given: Collection[str]) -> bool:
        """Stores the settings, or returns False if the queue no longer has this version.

        The caller may retry in a loop, because the request's deadline ends that loop.

        `given` names the attributes that the client sets.
        """
        if settings.RETENTION in given:
            await self._queues.apply_retention(context.topic, config.retention_ms, deadline_ms=context.deadline_ms)
        context.index = await self._queues.set_queue(context.topic, version, config, deadline_ms=context.deadline_ms)
        return context.index is not None

    async def check_target(self, context: QueueContext, config: QueueConfig) -> None:
        """Raises: FalconQError unless the queue may have the dead-letter queue that its settings name."""
        if not config.dead_letter_topic:
            return
        check_may_move(context.caller, context.topic, config.dead_letter_topic)
        target = await self._queues.target_attributes(context.topic, config.dead_letter_topic)
        if problem := settings.target_problem(context.queue_name, config, target):
            raise invalid_value(settings.REDRIVE, config.attributes[settings.REDRIVE], problem)
        self._queues.check_beside(context.topic, config.dead_letter_topic)
