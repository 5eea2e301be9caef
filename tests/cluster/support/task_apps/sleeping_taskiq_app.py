"""A Taskiq application for the topic `$TOPIC`, whose synchronous task takes a second and then calls another."""

import os
import time

from falconq_cluster.tasks.taskiq import TaskiqBroker
from tests.cluster.support.task_apps.work import record

broker = TaskiqBroker(os.environ["NODES"], topic=os.environ["TOPIC"])


@broker.task(task_name="records")
def records(name):
    record(name)


@broker.task(task_name="sleeps")
def sleeps(name):
    time.sleep(1)
    records(name)
