"""A Celery application with Celery's own SQS transport. Each task leaves a file with its result."""

import os
from pathlib import Path

from celery import Celery

exec(os.environ.get("SETUP", ""))  # A test may add code from the manual.
app = Celery(broker=f"sqs://{os.environ.get('SQS_LOGIN', 'test:test')}@{os.environ['SQS_ADDRESS']}")
app.conf.broker_transport_options = {"is_secure": False, "region": "us-east-1", "wait_time_seconds": 1}
app.conf.task_acks_late = True


@app.task(name="square", bind=True, default_retry_delay=0)
def square(task, number):
    if number == 0 and not task.request.retries:
        raise task.retry()
    Path(os.environ["RESULTS"], f"{number}.{number * number}").touch()


if __name__ == "__main__":
    for each in range(12):
        square.delay(each)
