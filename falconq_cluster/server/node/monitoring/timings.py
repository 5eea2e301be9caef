"""Measures how long jobs wait for their first delivery, and how long they then run.

Every node applies the same log, whose entries have the leader's time. So each node measures the jobs of the whole
cluster without asking another one, and neither its own lag nor a change of leader distorts a duration.

Only a sample of the deliveries is measured, which keeps the cost low. All jobs of a pull have the same
chance to be chosen, before anybody knows how long they will run. If that chance is one in 50, a chosen job has the
weight 50, so that busy and quiet times count in their true proportions.

A lease that expires or is released gives no run time, because it does not show how long the job's work takes.
Neither does that of a worker which acknowledges its jobs before it runs them.

A worker that has held a job before starting it reports how long the handler ran. The rest of the lease counts as
waiting, so the wait of a job that such a worker has prefetched is known only when the job ends.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from math import exp

import structlog

from falconq_cluster.server.broker.api.activity import HISTORY_MS, SeriesName
from falconq_cluster.server.broker.api.timings import JobTimings
from falconq_cluster.server.broker.jobs.workers import WorkerRegistry
from falconq_cluster.server.broker.topic_counts import OTHER_TOPICS
from falconq_cluster.server.machine.commands.deliver import Leased, LeasedEach, LeasedRange, Pulled, Range
from falconq_cluster.server.machine.events import InFlightChanged, JobRan
from falconq_cluster.server.machine.machine import Applied, Machine
from falconq_cluster.server.machine.state.state import ConsumerState
from falconq_cluster.server.raft.ports import RaftView
from falconq_cluster.server.telemetry import Metrics
from falconq_cluster.server.telemetry.collectors import Histograms

RECENT_MS = 1000
"""A delivery counts less toward the recent ones as it ages, by the factor e in this time."""
CONSUMER_SAMPLES, ALL_SAMPLES = 2, 100
"""About this many of the recent deliveries are sampled: two a second for a consumer, and 100 for all together."""
FOLLOWED_MAX = 64
"""At most this many running jobs of a consumer are followed, since each is checked whenever its leases change."""
METRICS_SHARE = 5
"""One in this many of `metrics_consumers_max` has histograms of its own, because those have many more series."""
CONSUMER_WORK = 10
"""Tidying one consumer counts as this many units of the activity sampler's work."""
_DELIVERING = frozenset((Leased, LeasedEach, Pulled))


@dataclass(slots=True)
class _Job:
    """A sampled job that is running. Times are on the cluster's elapsed-time clock."""

    partition: int
    offset: int
    nonce: bytes
    started_ms: int
    until_ms: int
    """When its lease expires, as last seen."""
    weight: int
    wait_ms: int | None = None
    """Its wait until the delivery, if that has not been counted yet."""
    ran_ms: int | None = None
    """How long its handler ran, if its worker has reported that."""


@dataclass(slots=True)
class _RecentCount:
    """A count whose older parts fade away."""

    value: float = 0
    at_ms: int = 0

    def add(self, count: float, now_ms: int) -> float:
        self.value = self.value * exp(min(self.at_ms - now_ms, 0) / RECENT_MS) + count
        self.at_ms = now_ms
        return self.value


@dataclass(slots=True)
class _Queue:
    """What is known of one consumer that has had deliveries."""

    timings: JobTimings = field(default_factory=JobTimings)
    delivered: _RecentCount = field(default_factory=_RecentCount)


class Timings:
    """Samples the deliveries in the entries that this node applies."""

    def __init__(
        self,
        machine: Callable[[], Machine],
        raft: RaftView,
        workers: WorkerRegistry,
        metrics: Metrics,
        consumers_max: int,
    ) -> None:
        self._machine = machine
        self._raft = raft
        self._workers = workers
        self._metrics = metrics
        self._named_max = consumers_max // METRICS_SHARE
        self._named: set[SeriesName] = set()
        """The consumers that have histograms of their own."""
        self._queues: dict[SeriesName, _Queue] = {}
        self._running: dict[SeriesName, list[_Job]] = {}
        """No list is empty, so that an entry costs little while no sampled job is running."""
        self._wanted = _RecentCount()
        """The samples that all consumers together would take without `ALL_SAMPLES`."""
        self._thinning = 1
        """To keep within `ALL_SAMPLES`, each consumer takes only one in this many of its samples."""
        self._next_index = 0
        """The index of the entry that follows the last one seen. Any other index means that a snapshot came between."""
        self._has_failed = False
        """Only the first failure is logged, because a bug may recur with every entry."""

    def of(self, name: SeriesName) -> JobTimings | None:
        """Returns the consumer's samples, or None if it has had no recent delivery."""
        queue = self._queues.get(name)
        return None if queue is None else queue.timings

    def applied(self, applied: Applied) -> None:
        """Must be called for each entry, before the next one is applied. A failure only costs samples."""
        if applied.index != self._next_index:
            self._running.clear()  # A snapshot does not tell when the jobs ended.
        self._next_index = applied.index + 1
        try:
            self._measure(applied)
        except Exception:  # noqa: BLE001  # All nodes apply this entry, so a bug here would stop the whole cluster.
            if not self._has_failed:
                self._has_failed = True
                structlog.get_logger().exception("job_timing_failed", index=applied.index)

    def _measure(self, applied: Applied) -> None:
        if self._running:
            for event in applied.events:
                if type(event) is JobRan:
                    self._note_run(event)
            changed = {(event.topic, event.consumer) for event in applied.events if type(event) is InFlightChanged}
            for name in changed & self._running.keys():
                self._end_runs(name, applied)
        for result in applied.results:
            if type(result) not in _DELIVERING:
                continue  # Fast path: most operations are publishes and acknowledgements.
            if type(result) is Leased:
                self._delivered(result, result.ranges, applied)
            elif type(result) is LeasedEach and isinstance(first := result.results[0], Leased):
                ranges = [one for each in result.results if type(each) is Leased for one in each.ranges]
                self._delivered(first, ranges, applied)
            elif type(result) is Pulled and not result.is_replay:
                self._delivered(result, [LeasedRange(each, 1, 1) for each in result.ranges], applied)

    def _delivered(self, result: Leased | Pulled, ranges: list[LeasedRange], applied: Applied) -> None:
        """Samples the deliveries of one operation, all of which are to the consumer that `result` names."""
        if not ranges:
            return
        name, count = (result.topic, result.consumer), 0
        for each in ranges:
            count += each.messages.count
        if (queue := self._queues.get(name)) is None:
            queue = self._queues[name] = _Queue()
        step = (1 + int(queue.delivered.add(count, applied.elapsed_ms)) // CONSUMER_SAMPLES) * self._thinning
        # A hash takes the place of a random start, so that nodes usually choose the same jobs.
        position = (hash((applied.index, ranges[0].messages.offset)) >> 16) % step
        if position >= count:
            return
        self._wanted.add(len(range(position, count, step)) * self._thinning, applied.elapsed_ms)
        for each in ranges:
            messages = each.messages
            while position < messages.count:
                wait_ms = self._wait_ms(name, messages, applied) if each.acquired_count == 1 else None
                job = self._begin_run(name, messages.partition, messages.offset + position, step, applied)
                if job is not None and self._is_prefetched(name, job):
                    job.wait_ms = wait_ms
                elif wait_ms is not None:
                    self._add_wait(name, wait_ms, step, applied)
                position += step
            position -= messages.count

    def _wait_ms(self, name: SeriesName, delivered: Range, applied: Applied) -> int | None:
        """Measures a first delivery. A delayed message enters its level when it is due, so its batch has that time."""
        machine = self._machine()
        try:
            level = machine.state.topics[name[0]].partitions[delivered.partition].levels[delivered.level]
        except LookupError:
            return None  # A later operation of the same entry has deleted or replaced the topic.
        batch = level.batch_holding(machine.reader, delivered.offset)
        return None if batch is None else max(applied.stamp_ms - batch.stamp_ms, 0)

    def _add_wait(self, name: SeriesName, wait_ms: int, weight: int, applied: Applied) -> None:
        self._queues[name].timings.waits.add(applied.elapsed_ms, wait_ms, weight)
        self._export(self._metrics.job_wait, name, wait_ms, weight, applied)

    def _begin_run(self, name: SeriesName, partition: int, offset: int, weight: int, applied: Applied) -> _Job | None:
        consumer = self._consumer(name)
        held = None if consumer is None else consumer.in_flight.get(partition, offset)
        if held is None or len(jobs := self._running.setdefault(name, [])) >= FOLLOWED_MAX:
            return None
        jobs.append(_Job(partition, offset, held.row.nonce, applied.elapsed_ms, held.row.until_ms, weight))
        return jobs[-1]

    def _is_prefetched(self, name: SeriesName, job: _Job) -> bool:
        worker = self._workers.of_nonce(*name, job.nonce)
        return worker is not None and worker.prefetches

    def _note_run(self, event: JobRan) -> None:
        for job in self._running.get((event.topic, event.consumer), ()):
            if (job.partition, job.offset) == (event.partition, event.offset):
                job.ran_ms = event.ran_ms

    def _end_runs(self, name: SeriesName, applied: Applied) -> None:
        """Measures the consumer's sampled jobs whose leases this entry has settled."""
        jobs, consumer, now_ms = self._running.pop(name), self._consumer(name), applied.elapsed_ms
        if consumer is None:
            return
        going_on = []
        for job in jobs:
            if consumer.in_flight.runs.find(job.partition, job.offset) is not None:
                going_on.append(job)  # Fast path: a lease that still shares its row with others has not changed.
            elif (held := consumer.in_flight.get(job.partition, job.offset)) and held.row.nonce == job.nonce:
                job.until_ms = held.row.until_ms
                going_on.append(job)
            else:
                if job.wait_ms is not None:
                    held_ms = 0 if job.ran_ms is None else now_ms - job.started_ms - job.ran_ms
                    self._add_wait(name, job.wait_ms + held_ms, job.weight, applied)
                if now_ms < job.until_ms and not (held is not None and held.row.is_released):
                    self._add_run(name, job, applied)
        if going_on:
            self._running[name] = going_on

    def _add_run(self, name: SeriesName, job: _Job, applied: Applied) -> None:
        timings, lease_ms = self._queues[name].timings, applied.elapsed_ms - job.started_ms
        timings.add_lease(lease_ms)
        duration_ms = lease_ms if job.ran_ms is None else job.ran_ms
        if (worker := self._workers.of_nonce(*name, job.nonce)) is None or not worker.acks_early:
            timings.runs.add(applied.elapsed_ms, duration_ms, job.weight)
            self._export(self._metrics.job_run, name, duration_ms, job.weight, applied)

    def _export(self, metric: Histograms, name: SeriesName, duration_ms: int, weight: int, applied: Applied) -> None:
        """Only the leader that has appended an entry counts it, so the sum of all nodes has no job twice."""
        if not self._raft.is_leader or applied.term != self._raft.term:
            return
        if len(self._named) < self._named_max:
            self._named.add(name)
        labels = name if name in self._named else (OTHER_TOPICS, OTHER_TOPICS)
        metric.labels(self._metrics.shard, *labels).add_many(duration_ms * 1_000_000, weight)

    def _consumer(self, name: SeriesName) -> ConsumerState | None:
        topic = self._machine().state.topics.get(name[0])
        return None if topic is None else topic.consumers.get(name[1])

    def tidy(self) -> Iterator[int]:
        """Adapts to the load, and forgets old samples and deleted consumers. Each step yields its amount of work."""
        self._thinning = 1 + int(self._wanted.add(0, self._machine().elapsed_ms)) // ALL_SAMPLES
        for name in list(self._queues.keys() | self._named):
            oldest_ms = self._raft.elapsed_ms() - HISTORY_MS
            if self._consumer(name) is None:
                self._forget(name)
            elif (queue := self._queues.get(name)) is not None:
                queue.timings.waits.forget_before(oldest_ms)
                queue.timings.runs.forget_before(oldest_ms)
                if queue.delivered.at_ms < oldest_ms and not queue.timings.runs and name not in self._running:
                    del self._queues[name]
            yield CONSUMER_WORK

    def _forget(self, name: SeriesName) -> None:
        self._queues.pop(name, None)
        self._running.pop(name, None)
        self._named.discard(name)
        for metric in (self._metrics.job_wait, self._metrics.job_run):
            metric.remove(self._metrics.shard, *name)
