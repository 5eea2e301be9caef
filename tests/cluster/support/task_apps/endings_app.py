"""A Celery application whose tasks end in every way; see work.py.

`python -m <this module> <options of a worker>` starts a new worker whenever the last one has ended. It forks them,
which saves the imports. The broker and the result backend are `$NODES`, which may also be a Redis.
"""

# ruff: noqa: E402 (gevent and eventlet patch modules before they are imported)
from celery import maybe_patch_concurrency

maybe_patch_concurrency()

import asyncio
import gc
import os
import signal
import sys
import time
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from celery import Celery
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded, Terminated, WorkerLostError, WorkerShutdown
from celery.worker.consumer import Consumer
from kombu.utils.imports import symbol_by_name

from tests.cluster.support.task_apps.work import record, recorded, wait_for_file

URL = os.environ["NODES"].replace("http", "falconq")
app = Celery(broker=URL, backend=URL)
if URL.startswith("falconq"):
    app.conf.broker_transport_options = {"visibility_timeout": 2}
worker_pid = 0


def throw(error):
    raise error


def hang():
    wait_for_file("never")


def survive():
    with suppress(SoftTimeLimitExceeded):
        record("survives waits")
        hang()


def kill(pid, number):
    os.kill(pid, number)
    hang()


ENDINGS = {
    "returns": lambda _: None,
    "raises": lambda _: throw(ValueError()),
    "lacks_memory": lambda _: throw(MemoryError()),
    "passes_on_a_loss": lambda _: throw(WorkerLostError("Worker exited prematurely: signal 9 (SIGKILL) Job: 1.")),
    "retries": lambda task: task.retry(countdown=0, max_retries=1),
    "replaces": lambda task: task.replace(note.si("replacement")),
    "ignores": lambda _: throw(Ignore()),
    "rejects": lambda _: throw(Reject()),
    "requeues": lambda _: throw(Reject(requeue=True)),
    "exits_with_0": lambda _: sys.exit(0),
    "exits_with_2": lambda _: sys.exit(2),
    "exits_with_minus_1": lambda _: sys.exit(-1),
    "interrupts": lambda _: throw(KeyboardInterrupt()),
    "cancels": lambda _: throw(asyncio.CancelledError()),
    "stops_its_worker": lambda _: throw(WorkerShutdown()),
    "os_exit_0": lambda _: os._exit(0),
    "os_exit_1": lambda _: os._exit(1),
    "soft_limit": lambda _: hang(),
    "hard_limit": lambda _: hang(),
    "expires": lambda _: None,
    "terminated": lambda _: hang(),
    "survives": lambda _: survive(),
    "passes_on_a_termination": lambda _: throw(Terminated(9)),
    "sigterm": lambda _: kill(os.getpid(), signal.SIGTERM),
    "sigkill": lambda _: kill(os.getpid(), signal.SIGKILL),
    "worker_killed": lambda _: kill(worker_pid, signal.SIGKILL),
    "waits": lambda _: wait_for_file("go"),
    "cold_shutdown": lambda _: wait_for_file("active") or kill(worker_pid, signal.SIGQUIT),
    "outlasts_shutdown": lambda _: signal.raise_signal(signal.SIGQUIT),
}


@app.task(name="end", bind=True)
def end(self, name):
    """Ends as its name says. With the suffix `_once`, it does so only in its first run."""
    record(name)
    if not name.endswith("_once") or recorded(Path(os.environ["WORK"])).count(name) == 1:
        ENDINGS[name.removesuffix("_once")](self)


@app.task(name="end_late", bind=True, acks_late=True)
def end_late(self, name):
    """With Redis, only such a task can be requeued."""
    end.run.__func__(self, name)


@app.task(name="errback")
def errback(request, _error, _traceback):
    record(f"errback {request.id}")


@app.task(name="note")
def note(name):
    record(name)


if __name__ == "__main__":
    app.connection_for_read().get_transport_cls()  # These imports would be repeated in each worker.
    import_module("celery.bin.celery")
    for step in (*app.WorkController.Blueprint.default_steps, *Consumer.Blueprint.default_steps):
        symbol_by_name(step)
    if URL.startswith("falconq"):
        import_module("falconq_cluster.celery.worker.steps")
    gc.freeze()
    while pid := os.fork():
        os.waitpid(pid, 0)
        time.sleep(0.1)
    worker_pid = os.getpid()
    record("worker")
    app.worker_main(["worker", "--without-mingle", "--without-gossip", "--without-heartbeat", *sys.argv[1:]])
