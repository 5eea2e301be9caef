"""Reads pages of a consumer's jobs, and the list of its workers. Long reads pause to let other work run."""

from functools import partial

from msgspec.structs import replace

from falconq_cluster.server.broker.api.job_lists import STEPS_MAX, JobPage, JobsRequest
from falconq_cluster.server.broker.api.workers import ConnectedWorker, RunningJob
from falconq_cluster.server.broker.async_engine import AsyncEngine
from falconq_cluster.server.broker.consumers import known_consumer
from falconq_cluster.server.broker.engine import BrokerEngine
from falconq_cluster.server.broker.listings import is_beyond
from falconq_cluster.server.machine.commands.consumers import Ordering
from falconq_cluster.server.machine.commands.deliver import TAG_BYTES
from falconq_cluster.server.machine.views.job_lists import (
    DELAYED_PARTS,
    JobFilter,
    JobListScan,
    ListedJob,
    ListPosition,
)
from falconq_cluster.server.machine.views.keys import (
    EXAMINED_MAX,
    KEYS_SHOWN_MAX,
    KeysView,
    with_own_limits,
    with_pauses,
    with_returned,
)
from falconq_cluster.server.machine.views.leases import LeaseGroup, running_leases
from falconq_cluster.server.machine.views.succeeded_jobs import SucceededJobsStep

WORKERS_LISTED_MAX = 1000
STEP_WORKERS = 1000
STEP_READS = 10
"""Other work runs after this many job ids were read, because each may need the read of a large record batch."""


class JobLists:
    """Lists a consumer's jobs, partition keys and workers.

    A missing topic or consumer raises topic_not_found or consumer_not_found, once this node has caught up with the
    leader.
    """

    def __init__(self, engine: BrokerEngine, waits: AsyncEngine) -> None:
        self._engine, self._waits = engine, waits

    async def check_exists(self, topic: str, consumer: str) -> None:
        if not self._engine.views().consumer_exists(topic, consumer):
            await self._waits.confirm_unless_cut_off()
            known_consumer(self._engine.views(), topic, consumer)

    async def page(self, request: JobsRequest) -> JobPage:
        await self.check_exists(request.topic, request.consumer)
        engine, raft = self._engine, self._engine.raft
        jobs: list[ListedJob] = []
        following: ListPosition | None = request.start
        levels: tuple[str, ...] = ()
        bytes_left, scanned_count = engine.limits.pull_bytes_max, 0
        for number in range(STEPS_MAX):
            if following is None or len(jobs) >= request.limit or bytes_left <= 0:
                break
            if number:
                await self._waits.rest(0)
            views = engine.views()
            topic, consumer = known_consumer(views, request.topic, request.consumer)
            if topic.config.levels[: len(levels)] != levels:
                jobs.clear()  # The topic was deleted and created again meanwhile.
            levels = topic.config.levels
            job_views = views.jobs(raft.elapsed_ms(), raft.log_time_ms())
            kind = SucceededJobsStep if request.status == "acked" else JobListScan
            step = kind(job_views, topic, consumer, request.status, request.wanted)
            following = step.run(following, request.limit - len(jobs), bytes_left)
            jobs += (job for job in step.jobs if not is_beyond(job.message.id, request.end))
            if following and step.jobs and kind is JobListScan:
                following = _past_later_jobs(following, step.jobs[-1], request.end)
            bytes_left, scanned_count = bytes_left - step.size_bytes, scanned_count + step.scanned_count
        return JobPage(
            jobs=jobs,
            levels=levels,
            following=following,
            scanned_count=scanned_count,
            index=raft.applied_index,
        )

    async def keys(self, topic: str, consumer: str, limit: int) -> KeysView:
        """Returns the partition keys with the largest backlog, which includes retries and postponed jobs."""
        request = partial(JobsRequest, topic=topic, consumer=consumer, wanted=JobFilter(), start=(), limit=EXAMINED_MAX)
        retries, delayed = await self.page(request(status="retrying")), await self.page(request(status="delayed"))
        retrying, postponed = ([job.message for job in page.jobs if job.state.is_held] for page in (retries, delayed))
        views, elapsed_ms = self._engine.views(), self._engine.raft.elapsed_ms()
        found = known_consumer(views, topic, consumer)
        returned = retrying + postponed
        view = views.consumers.keys(topic, consumer, KEYS_SHOWN_MAX if returned else limit, returned)
        if not view.is_keyed:
            return view
        is_by_partition = found[1].config.ordering is Ordering.PARTITION
        view = with_returned(view, retrying, postponed, limit, is_by_partition=is_by_partition)
        view = with_pauses(view, views.jobs(elapsed_ms).pauses, *found, limit)
        view = with_own_limits(view, self._engine.machine.reader, found[0])
        has_all = retries.following is None and (delayed.following is None or len(postponed) < len(delayed.jobs))
        return replace(view, is_exact=view.is_exact and has_all)

    async def workers(self, topic: str, consumer: str) -> tuple[list[ConnectedWorker], int]:
        """Returns the workers up to a limit, and their total number.

        The worker with the oldest running job comes first.
        """
        await self.check_exists(topic, consumer)
        known, elapsed_ms = self._engine.workers.of_consumer(topic, consumer), self._engine.raft.elapsed_ms()
        counts: dict[str, int] = {}
        oldest: dict[str, LeaseGroup] = {}
        for step in running_leases(known_consumer(self._engine.views(), topic, consumer)[1].in_flight, elapsed_ms):
            for group in step:
                if (holder := known.get(group.nonce[-TAG_BYTES:])) is not None:
                    name = holder.worker.id
                    counts[name] = counts.get(name, 0) + group.size
                    if group.started_ms and (name not in oldest or group.started_ms < oldest[name].started_ms):
                        oldest[name] = group
            await self._waits.rest(0)
        now_ms = self._engine.clock.monotonic_ms()
        found: dict[str, ConnectedWorker] = {}
        for number, each in enumerate(known.values(), start=1):
            name, silent_ms = each.worker.id, now_ms - each.seen_ms
            is_latest = name not in found or silent_ms < found[name].silent_ms
            if is_latest and (name in counts or each.is_connected(now_ms)):
                found[name] = ConnectedWorker(
                    worker=each.worker, node=each.node, silent_ms=max(silent_ms, 0), running_count=counts.get(name, 0)
                )
            if not number % STEP_WORKERS:
                await self._waits.rest(0)
        busy = sorted(oldest, key=lambda name: oldest[name].started_ms)
        names = [*busy, *sorted(found.keys() - oldest.keys())][:WORKERS_LISTED_MAX]
        for number, name in enumerate(busy[:WORKERS_LISTED_MAX], start=1):
            group = oldest[name]
            job_id = self.id_at(topic, group.partition, group.offset)
            found[name].oldest_job = RunningJob(job_id, max(elapsed_ms - group.started_ms, 0))
            if not number % STEP_READS:
                await self._waits.rest(0)
        return [found[name] for name in names], len(found)

    def id_at(self, topic: str, partition: int, offset: int) -> str | None:
        """Returns the id of the retained message at this position, or None."""
        return self._engine.views().consumers.id_at(topic, partition, offset)


def _past_later_jobs(position: ListPosition, last: ListedJob, end: int | None) -> ListPosition | None:
    """Skips the rest of a level's partition, or of the delayed messages, once a job there is beyond the list's end."""
    if len(position) == DELAYED_PARTS:
        return None if is_beyond(str(position[0]), end) else position
    level, partition, _ = position
    is_there = (last.message.level, last.message.partition) == (level, partition)
    return (level, partition + 1, 0) if is_there and is_beyond(last.message.id, end) else position
