"""Workers that name themselves, and how their leases lead back to them.

A lease does not store its worker, only the random bytes (the nonce) of its pull. So a pull replaces the last bytes of
its nonce with the worker's *tag*, a hash of the worker's id. The other 88 bits stay secret. The nonce of an event
stream stays wholly random, and nodes remember its last bytes as a further tag of the worker.
"""

from hashlib import blake2b

import msgspec

from falconq_cluster.server.machine.commands.deliver import TAG_BYTES, WorkerName


class WorkerInfo(msgspec.Struct, frozen=True, gc=False):
    """What a worker says about itself. None of it is verified."""

    id: str
    host: str | None
    pid: int | None
    name: str | None
    tag: bytes
    isolates: bool = False
    """Whether the worker runs a job alone when that job is suspected of a crash."""
    acks_early: bool = False
    """Whether it may acknowledge a job before it runs it, so that the lease does not show the job's run time."""
    prefetches: bool = False
    """Whether it may hold a job for long before it starts it, and then reports how long the handler ran."""
    takes_batches: bool = False
    """Whether it handles the jobs of a pull in one call, so that they may count once toward a limit."""

    @classmethod
    def of(cls, worker_id: str, host: str | None = None, pid: int | None = None, name: str | None = None) -> WorkerInfo:
        return cls(worker_id, host, pid, name, blake2b(worker_id.encode(), digest_size=TAG_BYTES).digest())

    @property
    def stored(self) -> WorkerName:
        return WorkerName(self.id, self.host, self.pid, self.name)

    def tagged(self, nonce: bytes) -> bytes:
        return nonce[:-TAG_BYTES] + self.tag


class WorkerSighting(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A worker's request, as one member announces it to the other members."""

    topic: str
    consumer: str
    tag: bytes
    worker: WorkerInfo
    age_ms: int
    wait_ms: int
    """How long the request may wait for messages."""


class RunningJob(msgspec.Struct, frozen=True, gc=False):
    id: str | None
    """This is None if retention has removed the message."""
    running_ms: int


class ConnectedWorker(msgspec.Struct, kw_only=True, gc=False):
    """A worker of one consumer, with what it holds."""

    worker: WorkerInfo
    node: str
    """The member that got its last request."""
    silent_ms: int
    running_count: int = 0
    oldest_job: RunningJob | None = None
