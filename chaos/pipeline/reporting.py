"""Reports to the run from a worker that is written in Python. `workers.py` describes the protocol."""

import json
import os
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from chaos.judge.pipeline import POISON


def settings() -> dict[str, Any]:
    """Returns what the run has told this worker."""
    found: dict[str, Any] = json.loads(os.environ["PIPELINE"])
    return found


def report(event: str, **fields: object) -> None:
    """One short write to a pipe is atomic, so threads and child processes may report at the same time."""
    os.write(int(os.environ["PIPELINE_REPORTS"]), json.dumps({"event": event, **fields}).encode() + b"\n")


@contextmanager
def running(orders: Mapping[str, Any], delivery_count: int, job_id: str = "") -> Iterator[None]:
    """Reports the block as a run of the job, after it has taken the job's time."""
    report("run begins", job=orders["job"], deliveryCount=delivery_count, id=job_id)
    if orders["action"] == POISON or (orders["hangs"] and delivery_count == 1):
        report("hangs")
        threading.Event().wait()
    time.sleep(orders["workMs"] / 1000)
    try:
        yield
    finally:
        report("run ends", job=orders["job"])
