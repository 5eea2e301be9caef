"""A worker's pulls: their requests, the size of their responses, and the jobs in them.

A lease begins when the node responds, but can be extended only when the whole response has arrived. So a pull requests
only as many bytes as the link has shown that it carries in a small part of the lease.
"""

import math
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple, cast

import msgspec

from falconq_cluster.client.answers import Batch
from falconq_cluster.client.calls.messages import COMPACT
from falconq_cluster.client.calls.pulls import next_batch, next_of_topics
from falconq_cluster.client.connections.exchange import Call, Reply
from falconq_cluster.client.errors import problem_of
from falconq_cluster.client.workers.engine.plan import RunState
from falconq_cluster.client.workers.job import Job, WorkerLink, job_of
from falconq_cluster.client.workers.leasing.compact import read_compact
from falconq_cluster.client.workers.leasing.leases import EXTENSIONS_PER_LEASE

SLOW_LINK_BYTES_PER_S = 125_000
"""A worker assumes a link of 1 Mbit/s until it knows better."""
BYTES_MAX = 2**30
NO_ROOM = frozenset({"quota_exceeded", "leases_full"})
RATE_LIMITED = "rate_limited"


class Pulled(NamedTuple):
    """The response to a pull."""

    jobs: Sequence[Job] = ()
    leases: Sequence[str] = ()
    """The leases of all the jobs in short form, in which one id may cover a range of leases."""
    has_failed_acks: bool = False
    is_rate_limited: bool = False
    """Whether it is empty because a rate limit keeps messages back."""
    size: int = 0
    lease_ids: Sequence[str] = ()
    """The id of each job's own lease."""


class Pulls:
    """Pulls from one consumer, or from that of each topic of a `Spread`."""

    def __init__(self, state: RunState, lease_ms: int, worker: WorkerLink, on_no_room: Callable[[], None]) -> None:
        """`on_no_room` is called for a refusal that is about to be retried."""
        self._state, self._worker, self._on_no_room = state, worker, on_no_room
        # A drain ends at an empty pull, so it uses only one. A parallel pull might be about to bring more work.
        is_serial = state.is_draining or state.options.batching is not None
        self.parallel_count = 1 if is_serial else math.ceil(state.options.concurrency / state.options.pull_max)
        """How many pulls may share the link."""
        self.lease_for(lease_ms)
        self.heard_at = -math.inf
        """The monotonic time at which a part of a response has last arrived."""

    def lease_for(self, lease_ms: int) -> None:
        """Sets the duration of the next pulls' leases."""
        self._lease_ms = lease_ms
        self._transfer_s = min(lease_ms / 1000 / EXTENSIONS_PER_LEASE, self._state.timeout_s / 2)
        self._bytes_max = max(int(SLOW_LINK_BYTES_PER_S * self._transfer_s / self.parallel_count), 1)

    async def pull(self, count: int, headers: dict[str, str], *, wait_ms: int, ack: Sequence[str] = ()) -> Pulled:
        """Acknowledges these leases, and leases up to `count` jobs. For a `Spread`, `ack` must be empty.

        Raises: ProblemError.
        """
        source, bytes_max = self._state.source, self._bytes_max
        limits = {"count": count, "wait_ms": wait_ms, "lease_ms": self._lease_ms, "bytes_max": bytes_max}
        if self._state.is_spread:
            topics = [each.topic for each in self._state.sources]
            call = next_of_topics(topics, source.consumer, headers, ack={}, fair=True, **limits)
        else:
            handling = self._state.plan.handling
            call = next_batch(
                source.topic,
                source.consumer,
                headers | {"Prefer": "compact"},
                ack=ack,
                work_queue=handling.wants_work_queue,
                needs_log=handling.needs_log,
                **limits,
            )
        sent_at = time.monotonic()
        pulled = await self._state.ask(self._reading(call), self._state.timeout_s)
        took_s = time.monotonic() - sent_at
        if took_s < self._transfer_s / 2 and pulled.size >= bytes_max / 4:
            self._bytes_max = min(bytes_max * 2, BYTES_MAX)
        elif pulled.jobs and took_s > self._transfer_s + wait_ms / 1000:
            self._bytes_max = max(bytes_max // 2, 1)
        return pulled

    def _reading(self, call: Call[Batch]) -> Call[Pulled]:
        source = self._state.source

        def read(reply: Reply) -> Pulled:
            if not reply.is_success:
                self._on_no_room()
                raise problem_of(msgspec.json.decode(reply.body), status=reply.status)
            if reply.headers.get("content-type") == COMPACT["Content-Type"]:
                batch = read_compact(reply.body, source, self._worker)
                jobs = cast("list[Job]", batch.deliveries)
            else:
                batch = call.read(reply)
                jobs = [job_of(each, source, self._worker) for each in batch.deliveries]
            is_limited = RATE_LIMITED in (reply.headers.get("falconq-reason"), *batch.reasons.values())
            return Pulled(
                jobs, batch.leases, bool(batch.failed), is_limited, len(reply.body), [job.lease.id for job in jobs]
            )

        return cast("Call[Pulled]", call.changed(read=read, result_codes=NO_ROOM, on_part=self._heard))

    def _heard(self) -> None:
        self.heard_at = time.monotonic()
