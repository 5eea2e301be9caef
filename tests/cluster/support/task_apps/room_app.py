"""A Celery application with FalconQ's result backend, whose requests give up soon and note that; see work.py."""

import json
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from celery import Celery, signals
from celery._state import get_current_worker_task
from celery.exceptions import Reject
from kombu import Exchange, Queue

from falconq_cluster.celery.results import chords
from falconq_cluster.client import ProblemError
from falconq_cluster.client.connections.transport import Transport
from falconq_cluster.client.workers.leasing.leases import is_transient
from tests.cluster.support.task_apps.work import record, wait_for_file

TIMEOUT_S = float(os.environ.get("TIMEOUT_S", "1"))

app = Celery(broker=os.environ["NODES"], backend=os.environ.get("BACKEND", os.environ["NODES"]))
app.conf.update(
    task_acks_late=os.environ.get("ACKS", "late") == "late",
    task_reject_on_worker_lost=False,
    task_publish_retry=False,
    worker_prefetch_multiplier=1,
    broker_transport_options={"visibility_timeout": 2} | json.loads(os.environ.get("OPTIONS", "{}")),
)
if "QUEUE" in os.environ:
    app.conf.task_queues = [Queue("brief", Exchange("brief"), "brief", **json.loads(os.environ["QUEUE"]))]
chords.CLAIM_S = 2 * TIMEOUT_S


def ask(self, call, timeout_s, real=Transport.ask):
    try:
        return real(self, call, min(timeout_s, TIMEOUT_S))
    except ProblemError as error:
        if is_transient(error):
            task = get_current_worker_task()
            record(f"refused {task.request.id if task else 'main'} {time.monotonic()}")
        raise


Transport.ask = ask


@signals.task_prerun.connect
def wait_for_the_fault(task_id, **_):
    record(f"received {task_id}")
    wait_for_file("go")


@signals.task_postrun.connect
def note_the_end(task_id, **_):
    record(f"ended {task_id}")


@app.task(name="plain", bind=True)
def plain(self, *_):
    record(f"ran {self.request.id}")
    return 1


@app.task(name="tracked", bind=True, track_started=True)
def tracked(self):
    record(f"ran {self.request.id}")
    return 1


@app.task(name="reports", bind=True)
def reports(self):
    self.update_state(state="PROGRESS")
    record(f"ran {self.request.id}")
    return 1


@app.task(name="hangs", bind=True)
def hangs(self):
    while True:
        self.update_state(state="PROGRESS")


@app.task(name="retries", bind=True)
def retries(self):
    if not self.request.retries:
        raise self.retry(countdown=0.5)
    record(f"ran {self.request.id}")
    return 1


@app.task(name="is_overtaken", bind=True, max_retries=1)
def is_overtaken(self):
    try:
        raise self.retry(countdown=0)
    finally:
        if not self.request.retries:
            wait_for_file("overtaken")


@app.task(name="replaces", bind=True)
def replaces(self):
    return self.replace(plain.si())


@app.task(name="sends", bind=True)
def sends(self):
    plain.apply_async(task_id=f"{self.request.id}-sent")
    return 1


@app.task(name="fans out", bind=True)
def fans_out(self):
    for number in range(4):
        plain.apply_async(task_id=f"{self.request.id}-{number}", queue="second", ignore_result=True)


@app.task(name="spawns")
def spawns(pool):
    if pool == "gevent":
        sys.modules["gevent"].spawn(plain.apply_async, task_id="sent").get()
    elif pool == "eventlet":  # Its two ways to start a greenlet share no code.
        greenlets = sys.modules["eventlet"].GreenPool()
        greenlets.spawn_n(lambda: greenlets.spawn(plain.apply_async, task_id="sent").wait())
        greenlets.waitall()
    else:
        with ThreadPoolExecutor() as threads:
            threads.submit(plain.apply_async, task_id="sent").result()


@app.task(name="fails")
def fails():
    raise ValueError


@app.task(name="rejects")
def rejects():
    raise Reject


@app.task(name="dies")
def dies():
    signal.raise_signal(signal.SIGKILL)


@app.task(name="sleeps")
def sleeps():
    signal.pause()


@app.task(name="errback")
def errback(task_id):
    record(f"errback {task_id}")


@app.task(name="total")
def total(numbers):
    record("ran total")
    return sum(numbers)
