"""What a seed draws for its pipeline: the work queues, their limits, and what each job's handler will do.

All messages have the same size, so a forward of one step adds as many bytes as it frees. A seed uses only a few kinds
of handler, because a job that simply succeeds frees room and so hides a pipeline that is stuck.
"""

from dataclasses import dataclass, field
from random import Random

from msgspec.structs import replace

from falconq_cluster.server.machine.commands.capacity import Capacity
from falconq_cluster.server.machine.format.records import pack_record
from falconq_cluster.server.machine.stored_settings import Quotas, Retention

FAMILY, CONSUMER = "line", "workers"
TEXT_BYTES = 600
JOB_BYTES = len(pack_record(b"." * (TEXT_BYTES + 2)))
PROGRESS, RESULT = b'"%b"' % (b"p" * 200), b'"%b"' % (b"r" * 60)
KEEP_MS = WINDOW_MS = 1000
"""Outcomes and idempotency keys are kept for this long."""
DELAY_MS = 300
JOBS_MAX = 10
"""The publishers keep at most this many jobs in the first queue, even if no limit refuses them."""

SUCCEEDS, FORWARDS, LOOPS, FANS_OUT, FANS_BACK = "succeeds", "forwards", "loops", "fans out", "fans back"
PUBLISHES = "publishes"
HANDLERS = {SUCCEEDS: 2, FORWARDS: 4, LOOPS: 3, FANS_OUT: 2, FANS_BACK: 1, PUBLISHES: 1}
"""Those that loop or fan back forward to their own topic. The numbers are the weights by which a seed draws them."""
OUTAGE_SHARE = EXPLOSION_SHARE = 0.04
"""In an outage most jobs of the last queue fail, and in an explosion the steps of a fan-out fan out again. Only these
seeds are likely to need an excuse."""

SIZE_LIMITS = ("messages", "bytes", "topic storedBytes", "token storedBytes")
OTHER_LIMITS = (
    "topic rememberedKeys",
    "topic inFlight",
    "topic publishesPerSecond",
    "token rememberedKeys",
    "token inFlight",
    "dedupe_per_topic_max",
    "delayed_per_topic_max",
    "held_per_consumer_max",
    "low disks",
)


@dataclass(slots=True)
class Job:
    """A job, and what its handler does."""

    name: str
    topic: str
    is_kept: bool
    fails_once: bool = False
    is_rejected: bool = False
    """Every other job is sound, and must succeed."""
    has_progress: bool = False
    has_result: bool = False
    delay_ms: int = 0
    steps: list[Job] = field(default_factory=list)
    """The handler forwards these, which all have the same topic."""
    publishes: bool = False
    """Whether the handler publishes its steps as accepted work instead, and then acknowledges, as Celery's does."""
    is_discarded: bool = False
    """Whether its publish was refused, so that it never runs."""

    def flow(self) -> list[Job]:
        """Returns this job and all the steps that follow from its forward."""
        return [self, *(each for step in self.steps if not self.publishes for each in step.flow())]

    @property
    def body(self) -> bytes:
        return b'"%b"' % self.name.encode().ljust(TEXT_BYTES)


@dataclass(slots=True)
class Queue:
    """A work queue with its limits."""

    name: str
    slots: int
    """The number of jobs that its worker runs at a time."""
    retention: Retention = field(default_factory=lambda: Retention(acked=True))
    quotas: Quotas = field(default_factory=Quotas)

    @property
    def dead_name(self) -> str:
        return f"{self.name}.dead"


class Plan:
    """The pipeline of one seed."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self.queues = {
            name: Queue(name, random.randint(2, 4))
            for name in (f"{FAMILY}.{number}" for number in range(random.choice((1, 2, 2, 3))))
        }
        self.first = next(iter(self.queues.values()))
        self.token_quotas = Quotas()
        self.capacity = Capacity()
        self.limits = [random.choice(SIZE_LIMITS)] * (random.random() < 0.8)
        if not self.limits or random.random() < 0.6:
            self.limits.append(random.choice(OTHER_LIMITS))
        for limit in self.limits:
            self._add_limit(limit)
        self.limits_dead_letters = random.random() < 0.1
        """Whether the first queue's dead-letter topic has a size limit of its own."""
        self.jobs: dict[bytes, Job] = {}
        """All jobs that were ever drawn, by their bodies."""
        self._handlers = random.choices(list(HANDLERS), list(HANDLERS.values()), k=random.choice((1, 1, 2, 3)))
        self.keeps_by_default = random.random() < 0.2
        """Whether the queues keep all outcomes, so that no publish asks for that."""
        self._kept_share = random.choice((0, 0.5, 1))
        self._is_outage, self._is_explosion = random.random() < OUTAGE_SHARE, random.random() < EXPLOSION_SHARE
        self._rejections_left = JOBS_MAX if self._is_outage else random.choice((0, 1, 1, 2))
        self.has_delays = False
        keeps_some = self.keeps_by_default or self._kept_share > 0
        grows = self._is_explosion or not {SUCCEEDS, FORWARDS, LOOPS}.issuperset(self._handlers)
        grows |= keeps_some and "topic storedBytes" in self.limits
        self.lowers_limits = not grows and random.random() < 0.5
        """Whether the operator lowers the limits until the backlog is beyond the reserve, where only credit helps."""

    def _add_limit(self, limit: str) -> None:
        random = self._random
        count = random.randint(6, 8)
        if limit == "token storedBytes":
            self.token_quotas = replace(self.token_quotas, stored_bytes=self._bytes_for(count))
        elif limit == "token rememberedKeys":
            self.token_quotas = replace(self.token_quotas, remembered_keys=count)
        elif limit == "token inFlight":
            self.token_quotas = replace(self.token_quotas, in_flight=random.randint(2, 4))
        elif limit.endswith("_max"):
            self.capacity = Capacity(**{limit: random.randint(3, 5)})
        for queue in self.queues.values():
            if limit == "messages":
                queue.retention = replace(queue.retention, messages=count)
            elif limit == "bytes":
                queue.retention = replace(queue.retention, bytes=self._bytes_for(count))
            elif limit == "topic storedBytes":
                queue.quotas = replace(queue.quotas, stored_bytes=self._bytes_for(count))
            elif limit == "topic rememberedKeys":
                queue.quotas = replace(queue.quotas, remembered_keys=count)
            elif limit == "topic inFlight":
                queue.quotas = replace(queue.quotas, in_flight=random.randint(2, 4))
            elif limit == "topic publishesPerSecond":
                queue.quotas = replace(queue.quotas, publishes_per_second=count)
            count = random.randint(4, 8)

    def _bytes_for(self, count: int) -> int:
        return count * JOB_BYTES + self._random.randrange(JOB_BYTES)

    def new_job(self) -> Job:
        """Draws a job for the first queue, with all its later steps."""
        return self._job(0, 0, is_kept=self._random.random() < self._kept_share)

    def _job(self, stage: int, depth: int, *, is_kept: bool) -> Job:
        random, names = self._random, list(self.queues)
        is_kept |= self.keeps_by_default
        job = Job(f"job {len(self.jobs)}", names[stage], is_kept, delay_ms=DELAY_MS * self.has_delays)
        self.jobs[job.body] = job
        job.fails_once, job.has_progress = random.random() < 0.08, is_kept and random.random() < 0.4
        is_last_stage = stage == len(names) - 1
        if self._rejections_left and random.random() < (0.9 * is_last_stage if self._is_outage else 0.1):
            self._rejections_left -= 1
            job.is_rejected = True
            return job
        handler = FORWARDS if self._is_outage else random.choice(self._handlers)
        if self._is_explosion:
            handler = FANS_BACK if depth < 2 else SUCCEEDS
        elif depth:
            handler = FORWARDS if handler in (FORWARDS, FANS_OUT) and not is_last_stage else SUCCEEDS
        if handler == PUBLISHES and not is_last_stage:
            # A job that runs again publishes again, so its step does nothing that would have to happen once.
            step = Job(f"job {len(self.jobs)}", names[stage + 1], self.keeps_by_default, delay_ms=job.delay_ms)
            self.jobs[step.body], job.steps, job.publishes = step, [step], True
            return job
        if handler in (SUCCEEDS, PUBLISHES):
            job.has_result = is_kept and random.random() < 0.6
            return job
        target = stage if handler in (LOOPS, FANS_BACK) or is_last_stage else stage + 1
        count = random.choice((2, 2, 3)) if handler in (FANS_OUT, FANS_BACK) else 1
        job.steps = [self._job(target, depth + 1, is_kept=is_kept) for _ in range(count)]
        return job

    def discard(self, jobs: list[Job]) -> None:
        """Gives the rejections among refused jobs to later ones, so that dead letters don't depend on luck."""
        for job in jobs:
            self._rejections_left += job.is_rejected
            job.is_discarded = True
            self.discard(job.steps)
