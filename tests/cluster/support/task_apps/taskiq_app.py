"""A Taskiq application; see work.py."""

import os

from taskiq import SimpleRetryMiddleware

from falconq_cluster.tasks.taskiq import TaskiqBroker
from tests.cluster.support.task_apps.work import work

broker = TaskiqBroker(os.environ["NODES"], lease_ms=1000 * int(os.environ.get("LEASE_S", "10")))
broker.add_middlewares(SimpleRetryMiddleware(default_retry_label=True))


@broker.task(task_name="work")
def taskiq_work(number):
    work("taskiq", number)
