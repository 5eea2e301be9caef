"""The JSON form of workers and of the jobs that they run."""

from typing import Annotated

import msgspec

from falconq_cluster.server.broker.api.workers import RunningJob, WorkerInfo
from falconq_cluster.server.gateway.declarations import describe
from falconq_cluster.server.machine.commands.deliver import WorkerName


class WorkerAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """A worker, as it has named itself in the header `Worker-Info`."""

    id: Annotated[str, describe("The id that the worker has chosen.")]
    host: Annotated[str | None, describe("Its host name; null if it gave none.")]
    pid: Annotated[int | None, describe("Its process id; null if it gave none.")]
    name: Annotated[str | None, describe("Its name; null if it gave none.")]


class RunningJobAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """A job that a worker holds."""

    id: Annotated[str | None, describe("Message id; null if retention has removed the message.")]
    running_ms: Annotated[int, describe("Time since its delivery, in ms.")]


def shown_worker(worker: WorkerInfo | WorkerName | None) -> WorkerAnswer | None:
    return None if worker is None else WorkerAnswer(worker.id, worker.host, worker.pid, worker.name)


def shown_running_job(job: RunningJob | None) -> RunningJobAnswer | None:
    return None if job is None else RunningJobAnswer(job.id, job.running_ms)
