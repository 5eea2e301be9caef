"""A Celery application; see work.py."""

import os
import signal
import sys
from ctypes import CDLL

from celery import Celery
from celery.backends.base import DisabledBackend
from celery.exceptions import Reject

from tests.cluster.support.task_apps.work import record, wait_for_file, work

app = Celery(broker=os.environ["NODES"].replace("http", "falconq"), backend=os.environ.get("BACKEND"))
app.conf.broker_transport_options = {"visibility_timeout": float(os.environ.get("LEASE_S", "10"))}
if os.environ.get("ACKS") == "early":
    app.conf.task_acks_late = False


@app.task(name="work", autoretry_for=(RuntimeError,), default_retry_delay=1)
def celery_work(number):
    work("celery", number)


@app.task(name="note")
def note(name):
    record(name)


@app.task(name="fails")
def fails(name):
    raise ValueError(name)


@app.task(name="retries", bind=True)
def retries(self, name):
    if not self.request.retries:
        raise self.retry(countdown=0)


@app.task(name="replaces", bind=True)
def replaces(self, name):
    return self.replace(note.si(f"{name[:-1]}b"))


@app.task(name="sends")
def sends(name):
    note.delay(f"{name[:-1]}b")


@app.task(name="requeues")
def requeues():
    raise Reject(ConnectionError("the database is away"), requeue=True)


@app.task(name="rejects")
def rejects():
    raise Reject("no such branch")


@app.task(name="is_killed")
def is_killed():
    signal.raise_signal(signal.SIGKILL)


@app.task(name="fails_for_good", acks_on_failure=False, acks_on_failure_or_timeout=False)
def fails_for_good():
    raise ValueError("no such branch")


@app.task(name="wait")
def wait(name):
    record(name)
    wait_for_file(name)


@app.task(name="wait_once", acks_late=False)
def wait_once(name):
    wait(name)


@app.task(name="block")
def block(name):
    """Waits as a C extension does, without yielding to other greenlets."""
    record(name)
    wait_for_file(name, lambda seconds: CDLL(None).usleep(int(seconds * 1e6)))


@app.task(name="lacks_memory")
def lacks_memory(name):
    record(name)
    raise MemoryError


@app.task(name="exits")
def exits(name):
    record(name)
    sys.exit(1)


class UnreachableBackend(DisabledBackend):
    def store_result(self, *_args, **_kwargs):
        raise ConnectionError("the database is away")


@app.task(name="loses_backend", backend=UnreachableBackend(app))
def loses_backend(name):
    record(name)
