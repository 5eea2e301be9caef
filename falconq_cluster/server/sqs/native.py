"""What the native API does with queues: it shows and declares them, and redrives their dead letters.

It follows the rules of the corresponding SQS actions, and works whether or not the node has an SQS port.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import islice
from uuid import uuid4

from msgspec.structs import replace

from falconq_cluster.common.errors import FalconQError, quoted
from falconq_cluster.server.auth.caller import Caller
from falconq_cluster.server.auth.roles import Role
from falconq_cluster.server.broker.api.dead_letters import RedriveRequest
from falconq_cluster.server.broker.api.sqs_queues import QueueInfo
from falconq_cluster.server.broker.dead_letter_queues import move_failure, queue_summary
from falconq_cluster.server.broker.sqs_queues import QueueService
from falconq_cluster.server.gateway.http.access import forbidden
from falconq_cluster.server.gateway.http.moves import check_may_return
from falconq_cluster.server.machine.commands.sqs import NO_QUEUE
from falconq_cluster.server.machine.format.topic_rows import MoveStatus, MoveTask
from falconq_cluster.server.machine.operations.sqs.moves import RATE_MAX
from falconq_cluster.server.machine.state.sqs_queues import is_fifo, queue_name, topic_of
from falconq_cluster.server.sqs import queue_settings as settings
from falconq_cluster.server.sqs.names import check_queue_name
from falconq_cluster.server.sqs.queue_changes import QueueChanges, in_force

SOURCES_MAX = 100
FIRST_STEP_POLLS, POLL_MS = 50, 20
"""A redrive checks its SQS move task up to `FIRST_STEP_POLLS` times, `POLL_MS` apart, until a message has moved.

That lets the response report a task that fails before moving anything.
"""


@dataclass(slots=True)
class _Context:
    """Implements `QueueContext`."""

    caller: Caller
    queue_name: str
    topic: str
    deadline_ms: int
    index: int | None = None


class NativeQueues:
    """Implements `gateway.ports.QueueManager`."""

    def __init__(self, queues: QueueService) -> None:
        self._queues = queues
        self._changes = QueueChanges(queues)

    async def queue(self, caller: Caller, topic: str) -> QueueInfo:
        if self._queues.views.queue(topic) is None:
            await self._queues.confirm_unless_cut_off()
        views = self._queues.views
        queue, summary = views.queue(topic), queue_summary(self._queues.state, topic)
        if queue is None or summary is None:
            raise FalconQError("topic_not_found", f"there is no SQS queue with the topic {quoted(topic)}")
        return QueueInfo(
            topic=topic,
            summary=summary,
            attributes=in_force(queue),
            tags=queue.row.config.tags,
            owns_topic=queue.row.owns_topic,
            counts=self._queues.counts(topic),
            sources=list(islice(filter(caller.sees, map(topic_of, views.sources(topic, ""))), SOURCES_MAX)),
        )

    async def declare(
        self, caller: Caller, topic: str, attributes: Mapping[str, str], tags: Mapping[str, str], *, deadline_ms: int
    ) -> QueueInfo:
        context = _Context(caller, queue_name(topic), topic, deadline_ms)
        check_queue_name(context.queue_name)
        while True:
            await self._queues.confirm()
            queue = self._queues.views.queue(topic)
            defaults = settings.config_of(settings.default_attributes(is_fifo=is_fifo(topic)), {})
            old, version = (defaults, NO_QUEUE) if queue is None else (queue.row.config, queue.row.version)
            config = settings.changed(old, attributes, tags)
            if config.dead_letter_topic != old.dead_letter_topic:
                await self._changes.check_target(context, config)
            if await self._changes.store(context, version, config, given=attributes):
                return replace(await self.queue(caller, topic), index=context.index, is_new=queue is None)

    async def redrive(self, caller: Caller, request: RedriveRequest) -> tuple[int, int | None]:
        queues, topic, deadline_ms = self._queues, request.topic, request.deadline_ms
        if queues.views.queue(topic) is None:
            return 0, None
        task, visible = self._latest_task(topic), queues.counts(topic).visible
        # Only a task that returns messages to their source queues is a redrive. One with an explicit destination is not
        # cancelled here.
        running = task if task is not None and task.status is MoveStatus.RUNNING and not task.destination else None
        is_moving = visible > 0 and request.count_max != 0
        if not is_moving and running is None:
            return 0, None
        self.check_may_redrive(caller, topic, is_moving=is_moving)
        index = None if running is None else await queues.cancel_move(topic, running.id, deadline_ms=deadline_ms)
        if not is_moving:
            return 0, index
        task_id, rate = str(uuid4()), min(request.rate, RATE_MAX)
        index = await queues.start_move(topic, task_id, "", rate, deadline_ms=deadline_ms, count_max=request.count_max)
        return await self._started_count(topic, task_id), index

    def check_may_redrive(self, caller: Caller, topic: str, *, is_moving: bool = True) -> None:
        if not caller.may(Role.MANAGE, topic):
            raise forbidden(caller, Role.MANAGE, topic)
        for source in self._queues.views.sources(topic, "") if is_moving else ():
            check_may_return(caller, topic, topic_of(source))

    def _latest_task(self, topic: str) -> MoveTask | None:
        queue = self._queues.views.queue(topic)
        return queue.row.tasks[0] if queue is not None and queue.row.tasks else None

    async def _started_count(self, topic: str, task_id: str) -> int:
        """Returns the number of messages that the task moves. Raises: bad_request if it failed before moving any."""
        count = 0
        for _ in range(FIRST_STEP_POLLS):
            task = self._latest_task(topic)
            if task is None or task.id != task_id:
                break
            if task.status is not MoveStatus.RUNNING:
                if not task.moved_count and (failure := move_failure(self._queues.state.topics[topic])):
                    raise FalconQError("bad_request", f"nothing left the dead-letter queue {quoted(topic)}: {failure}")
                return task.moved_count
            count = task.total_count
            if task.moved_count:
                break
            await self._queues.rest(POLL_MS)
        return count
