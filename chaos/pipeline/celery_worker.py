"""The pipeline's Celery worker, with the manual's broker, result backend and settings."""

from typing import Any

from celery import Celery
from celery.exceptions import Reject
from celery.signals import worker_ready

from chaos.pipeline.plans import RAISE, REJECT, TASK
from chaos.pipeline.reporting import report, running, settings


def run(task: Any, *arguments: Any) -> str:
    """Does what the last argument says. The body of a chord gets the results of its header before that."""
    *inputs, orders = arguments
    # Celery tells a task only whether it was delivered before.
    with running(orders, 2 if task.request.delivery_info["redelivered"] else 1):
        if orders["action"] == RAISE:
            raise RuntimeError("this task is meant to fail")
        if orders["action"] == REJECT:
            raise Reject("this task is meant to fail", requeue=False)
        return " ".join([*(inputs[0] if inputs else ()), orders["job"]])


def main() -> None:
    """Runs the worker until it is killed."""
    given = settings()
    virtual_host, _, queue = given["topic"].rpartition(".")
    hosts = ",".join(url.removeprefix("http://") for url in given["urls"])
    address = f"falconq://:{given['token']}@{hosts}/{virtual_host}"
    app = Celery("pipeline", broker=address, backend=address)
    app.conf.update(
        worker_prefetch_multiplier=1,
        task_track_started=True,
        task_default_queue=queue,
        broker_transport_options={"visibility_timeout": given["leaseMs"] / 1000},
    )
    app.task(name=TASK, bind=True)(run)
    worker_ready.connect(lambda **_: report("ready"), weak=False)
    app.worker_main(["worker", "--loglevel=warning", f"--concurrency={given['concurrency']}", "--without-mingle"])


if __name__ == "__main__":
    main()
