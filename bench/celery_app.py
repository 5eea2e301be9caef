"""A Celery application with an empty task. As a program, it sends tasks or works them off, and prints the seconds."""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from celery import Celery
from kombu import Queue

BROKER = os.environ["BENCH_BROKER"]
DEADLINE_S = 120

app = Celery("bench", broker=BROKER)
app.conf.update(task_ignore_result=True)
if not os.environ.get("BENCH_DEFAULTS"):
    app.conf.update(task_acks_late=True, worker_prefetch_multiplier=1)
if BROKER.startswith("amqp"):
    app.conf.update(
        task_queues=[Queue("celery", queue_arguments={"x-queue-type": "quorum"})],
        broker_transport_options={"confirm_publish": True},
        task_default_exchange_type="topic",
        worker_enable_remote_control=False,
    )


@app.task(name="mark")
def mark() -> None:
    """Appends one byte to a file, whose size counts the tasks that have run."""
    with Path(os.environ["BENCH_MARKS"]).open("ab") as marks:
        marks.write(b".")


def send(count: int) -> float:
    mark.delay()  # Connects, and creates the queue.
    began = time.perf_counter()
    for _ in range(count):
        mark.delay()
    return time.perf_counter() - began


def work(count: int) -> float:
    """Returns the time from the first task to the last, with four worker processes."""
    with tempfile.NamedTemporaryFile() as marks:
        command = [sys.executable, "-m", "celery", "-q", "-A", "celery_app", "worker", "-c", "4", "--without-mingle"]
        environment = os.environ | {"BENCH_MARKS": marks.name, "C_FORCE_ROOT": "1", "PYTHONWARNINGS": "ignore"}
        worker = subprocess.Popen([*command, "--without-gossip"], env=environment, cwd=Path(__file__).parent)
        try:
            deadline, reached = time.monotonic() + DEADLINE_S, []
            for size in (1, count + 1):
                while Path(marks.name).stat().st_size < size:
                    if time.monotonic() > deadline:
                        raise TimeoutError("The worker did not run all tasks.")
                    time.sleep(0.005)
                reached.append(time.perf_counter())
            return reached[1] - reached[0]
        finally:
            worker.terminate()
            worker.wait()


if __name__ == "__main__":
    print({"send": send, "work": work}[sys.argv[1]](int(sys.argv[2])))
