"""A task with two tries. Run as a program, this sends the tasks that its arguments name."""

import asyncio
import os
import sys

from taskiq import AsyncResultBackend, Context, SimpleRetryMiddleware, TaskiqDepends

from falconq_cluster.tasks.taskiq import TaskiqBroker
from tests.clients.endings.ways import end_async
from tests.cluster.support.task_apps.work import record


class Results(AsyncResultBackend):
    """Records the errors that a caller would get."""

    async def set_result(self, task_id, result):
        result.model_dump_json()
        if result.is_err:
            record(f"error of {task_id}")

    async def is_result_ready(self, task_id):
        raise AssertionError("the worker reads no result")

    get_result = is_result_ready


broker = TaskiqBroker(os.environ["FALCONQ_URL"], topic=os.environ["TOPIC"])
broker.with_result_backend(Results())
broker.add_middlewares(SimpleRetryMiddleware(default_retry_label=True, default_retry_count=2))
CONTEXT = TaskiqDepends()


@broker.task(task_name="end")
async def end(name, context: Context = CONTEXT):
    return await end_async(name, int(context.message.labels.get("_retries", 0)) + 1)


async def main():
    for name in sys.argv[1:]:
        await end.kicker().with_task_id(name).kiq(name)
    await broker.shutdown()


if __name__ == "__main__":
    asyncio.run(main())
