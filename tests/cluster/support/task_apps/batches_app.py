"""The application of room_app.py, with a task of celery-batches."""

import signal

from celery_batches import Batches

from tests.cluster.support.task_apps.room_app import app
from tests.cluster.support.task_apps.work import record


@app.task(name="batched", base=Batches, flush_every=2, flush_interval=8)
def batched(requests):
    for each in requests:
        record(f"ran {each.id}")


@app.task(name="killed_once", base=Batches, flush_every=2, flush_interval=1, reject_on_worker_lost=True)
def killed_once(requests):
    if not all(each.delivery_info["redelivered"] for each in requests):
        signal.raise_signal(signal.SIGKILL)
    for each in requests:
        record(f"ran {each.id}")
