"""A Celery application with default settings, whose only task takes two seconds."""

import os
import time

from celery import Celery, signals

from tests.cluster.support.task_apps.work import record

app = Celery(broker=os.environ["NODES"].replace("http", "falconq"))
signals.worker_ready.connect(lambda **_: record("ready"), weak=False)


@app.task(name="sleeps")
def sleeps(name):
    time.sleep(2)
    record(name)
