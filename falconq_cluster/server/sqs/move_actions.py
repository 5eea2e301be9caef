"""The actions on move tasks, which empty a dead-letter queue."""

from uuid import uuid4

from falconq_cluster.server.broker.sqs_queues import QueueService
from falconq_cluster.server.gateway.http.moves import check_may_move, check_may_return
from falconq_cluster.server.machine.format.topic_rows import MoveStatus, MoveTask
from falconq_cluster.server.machine.operations.sqs.moves import RATE_MAX, TASKS_MAX
from falconq_cluster.server.machine.state.sqs_queues import is_fifo, queue_name, topic_of
from falconq_cluster.server.sqs import requests
from falconq_cluster.server.sqs.context import RequestContext, Result
from falconq_cluster.server.sqs.errors import NO_SUCH_QUEUE, NO_SUCH_RESOURCE
from falconq_cluster.server.sqs.names import TaskHandle, arn_of, queue_of_arn, read_task_handle
from falconq_cluster.server.sqs.protocol.errors import AwsError, invalid
from falconq_cluster.server.sqs.queue_changes import latest_queue

_FAILURES = {
    MoveStatus.NO_DESTINATION: NO_SUCH_QUEUE.code,
    MoveStatus.NO_SOURCE: "CouldNotDetermineMessageSource",
    MoveStatus.OVER_QUOTA: "OverLimit",
}


class MoveActions:
    """Handles the actions on move tasks."""

    def __init__(self, queues: QueueService) -> None:
        self._queues = queues

    async def _tasks(self, context: RequestContext) -> tuple[MoveTask, ...]:
        return (await latest_queue(self._queues, context.queue_name, "SourceArn")).row.tasks

    async def start(self, context: RequestContext, request: requests.StartMessageMoveTask) -> Result:
        given_rate = request.max_number_of_messages_per_second
        rate = requests.in_range("MaxNumberOfMessagesPerSecond", given_rate, 1, RATE_MAX, default=0)
        destination = queue_of_arn(request.destination_arn, "DestinationArn") if request.destination_arn else ""
        await self._tasks(context)
        sources = list(self._queues.views.sources(context.topic, ""))
        if not sources:
            raise invalid("Source queue must be configured as a Dead Letter Queue.")
        if destination:
            check_may_move(context.caller, context.topic, topic_of(destination))
            if await self._queues.target_attributes(context.topic, topic_of(destination)) is None:
                await latest_queue(self._queues, destination, "DestinationArn")
            if destination == context.queue_name:
                raise invalid("Source queue arn and destination queue arn cannot be the same.")
            if is_fifo(destination) != is_fifo(context.queue_name):
                raise invalid("The source queue and destination queue must be of the same queue type.")
            self._queues.check_beside(context.topic, topic_of(destination))
        else:
            for source in sources:
                check_may_return(context.caller, context.topic, topic_of(source))
        task_id = str(uuid4())
        context.index = await self._queues.start_move(
            context.topic, task_id, topic_of(destination), rate, deadline_ms=context.deadline_ms
        )
        return {"TaskHandle": TaskHandle(task_id, arn_of(context.queue_name, context.region)).text()}

    async def cancel(self, context: RequestContext, request: requests.CancelMessageMoveTask) -> Result:
        task_id = read_task_handle(request.task_handle or "").task_id
        if _find(await self._tasks(context), task_id).status is not MoveStatus.RUNNING:
            raise invalid("Only active tasks can be cancelled.")
        context.index = await self._queues.cancel_move(context.topic, task_id, deadline_ms=context.deadline_ms)
        return {"ApproximateNumberOfMessagesMoved": _find(await self._tasks(context), task_id).moved_count}

    async def list_tasks(self, context: RequestContext, request: requests.ListMessageMoveTasks) -> Result:
        count = requests.in_range("MaxResults", request.max_results, 1, TASKS_MAX, default=1)
        return {"Results": [_described(context, task) for task in (await self._tasks(context))[:count]]}


def _find(tasks: tuple[MoveTask, ...], task_id: str) -> MoveTask:
    for task in tasks:
        if task.id == task_id:
            return task
    raise AwsError(NO_SUCH_RESOURCE, "Task does not exist.")


def _described(context: RequestContext, task: MoveTask) -> Result:
    source_arn = arn_of(context.queue_name, context.region)
    members = {
        "TaskHandle": TaskHandle(task.id, source_arn).text() if task.status is MoveStatus.RUNNING else None,
        "Status": "FAILED" if task.status in _FAILURES else task.status.name,
        "SourceArn": source_arn,
        "DestinationArn": arn_of(queue_name(task.destination), context.region) if task.destination else None,
        "MaxNumberOfMessagesPerSecond": task.rate or None,
        "ApproximateNumberOfMessagesMoved": task.moved_count,
        "ApproximateNumberOfMessagesToMove": task.total_count,
        "FailureReason": _FAILURES.get(task.status),
        "StartedTimestamp": task.started_ms,
    }
    return {name: value for name, value in members.items() if value is not None}
