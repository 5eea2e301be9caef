"""The pipeline's Python worker. `plans.py` describes its messages."""

import logging
from typing import Any

from chaos.pipeline.plans import FORWARD, RAISE, REJECT
from chaos.pipeline.reporting import report, running, settings
from falconq_cluster.client import Client, Job, NewMessage, RejectMessage


def handle(job: Job[Any]) -> str | None:
    """Does what the message says. A job without steps returns its name."""
    orders = job.message
    with running(orders, job.delivery_count, job.job_id):
        if orders["action"] == RAISE:
            raise RuntimeError("this job is meant to fail")
        if orders["action"] == REJECT:
            raise RejectMessage("this job is meant to fail")
        if orders["action"] == FORWARD:
            steps = [step | {"padding": orders["padding"]} for step in orders["steps"]]
            job.forward(orders["to"], [NewMessage(step, delay_ms=orders["delayMs"] or None) for step in steps])
            return None
        return str(orders["job"])


def main() -> None:
    """Runs the worker until it is killed."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    given = settings()
    client = Client(given["urls"], token=given["token"], timeout_s=given["timeoutMs"] / 1000)
    worker = client.worker(given["topic"], given["consumer"], concurrency=given["concurrency"])
    worker.handler(handle)
    report("ready")
    worker.run()


if __name__ == "__main__":
    main()
