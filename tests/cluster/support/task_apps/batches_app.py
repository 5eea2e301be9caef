"""The application of room_app.py, with a task of celery-batches."""

from celery_batches import Batches

from tests.cluster.support.task_apps.room_app import app
from tests.cluster.support.task_apps.work import record


@app.task(name="batched", base=Batches, flush_every=2, flush_interval=8)
def batched(requests):
    for each in requests:
        record(f"ran {each.id}")
