"""Collects what a history says about a pipeline: the jobs that were planned, their runs, and their outcomes.

Each publish plans a tree of jobs. The workers report each run, and the outcomes are read from the cluster at the end.
A worker is one process with its children, so the one that replaces it has another name.
"""

from dataclasses import dataclass, field

from chaos.judge.history import Event

SUCCEEDED, DEAD, FAILED, UNSENT = "succeeded", "dead", "failed", "unsent"
"""The statuses in which a job may be meant to end. `failed` is a Celery task that has raised, and is no dead letter.
`unsent` is the errback of a sound task."""
POISON, POISON_STARTS_MAX = "poison", 5
"""The plan of a job that ends its worker whenever it runs. It must be a dead letter after at most so many starts."""
UNFINISHED = ("delayed", "waiting", "running", "retrying")
GONE = "gone"
"""The status of a job that is neither stored nor a dead letter, and whose outcome was not meant to be kept."""


@dataclass(frozen=True, slots=True)
class Job:
    """A job, and how it is meant to end."""

    name: str
    v: int
    """The publish with which it, or its first ancestor, entered the pipeline."""
    topic: str
    status: str
    tries: int
    result: str | None
    """None if the job has no result that the cluster keeps."""
    parents: tuple[str, ...]
    is_sent_once: bool
    """Whether it is sent atomically with its parent's acknowledgement. Otherwise a repeat of a parent sends it too."""


@dataclass(slots=True)
class Run:
    """One call of a handler. `end` is None if it never returned or raised."""

    worker: str
    delivery_count: int
    start: int
    end: int | None = None


@dataclass(frozen=True, slots=True)
class Outcome:
    """What the cluster says about a job after the run. `tries` is -1 if it does not say."""

    t: int
    status: str
    tries: int = -1
    result: str | None = None
    error: str = ""


@dataclass(frozen=True, slots=True)
class Death:
    """The end of a worker before the end of the run."""

    t: int
    worker: str
    topic: str
    was_killed: bool
    """Whether the run has killed it on purpose."""


@dataclass(slots=True)
class Pipeline:
    """The jobs of a history. It has no `limits` if the run had no pipeline."""

    limits: list[str] = field(default_factory=list)
    """The limits that the run was meant to reach."""
    reached: set[str] = field(default_factory=set)
    may_omit_results: bool = False
    """Whether the limit is one at which a job succeeds without its result."""
    jobs: dict[str, Job] = field(default_factory=dict)
    runs: dict[str, list[Run]] = field(default_factory=dict)
    outcomes: dict[str, Outcome] = field(default_factory=dict)
    deaths: list[Death] = field(default_factory=list)
    drained_at: int | None = None
    """When the topics were first seen empty after the publishers had stopped."""
    is_audited: bool = False
    """Whether all outcomes were read."""

    @property
    def topics(self) -> set[str]:
        return {job.topic for job in self.jobs.values()}

    @property
    def run_count(self) -> int:
        return sum(map(len, self.runs.values()))

    @property
    def kill_count(self) -> int:
        return sum(death.was_killed for death in self.deaths)

    def add(self, event: Event) -> None:
        """Takes an `info` event, and ignores those that are not about a pipeline."""
        if event.f == "limit":
            self.limits.append(event.detail)
        elif event.f == "limit reached":
            self.reached.add(event.detail)
        elif event.f == "results may be omitted":
            self.may_omit_results = True
        elif event.f in {"job", "task"}:
            plan = (event.topic, event.mode, event.attempt, event.result, tuple(event.parents or ()))
            self.jobs[event.job] = Job(event.job, event.v, *plan, is_sent_once=event.f == "job")
        elif event.f == "run begins":
            self.runs.setdefault(event.job, []).append(Run(event.node, event.attempt, event.t))
        elif event.f == "run ends":
            next(run for run in self.runs[event.job] if run.worker == event.node and run.end is None).end = event.t
        elif event.f in {"worker killed", "worker exited"}:
            self.deaths.append(Death(event.t, event.node, event.topic, was_killed=event.f == "worker killed"))
        elif event.f == "pipeline drained":
            self.drained_at = event.t
        elif event.f == "outcome":
            self.outcomes[event.job] = Outcome(event.t, event.mode, event.attempt, event.result, event.detail)
        elif event.f == "audited":
            self.is_audited = True

    def describe(self) -> str:
        """Returns the counts of jobs as a sentence, or an empty string if the run had no pipeline."""
        if not self.limits:
            return ""
        dead_count = sum(outcome.status == DEAD for outcome in self.outcomes.values())
        planned_count = sum(job.status != UNSENT for job in self.jobs.values())
        return (
            f"{len(self.runs)} of the pipeline's {planned_count} jobs ran, {dead_count} are dead letters, and "
            f"{self.kill_count} workers were killed; limits reached: {', '.join(sorted(self.reached)) or 'none'}"
        )
