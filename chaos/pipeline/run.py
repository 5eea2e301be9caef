"""Fills a pipeline up to a limit, lets its workers run with the limit in force, and judges whether all jobs get done.

Each case runs once for each experiment, with topics, a token, workers and a history of its own:

1. While the consumers are paused, the publishers fill the pipeline until they are refused.
2. The consumers are resumed. If there are faults, the publishers keep the pipeline full until those are over.
3. The pipeline must drain. The run gives up once it has made no progress for its patience.
4. Each queue must accept a new job, and that job must get done too.
5. The outcomes are read from the cluster.
"""

import asyncio
import os
import shutil
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory

from rich.console import Console

from chaos.clients.meters import NoTypeScriptError, typescript_command
from chaos.clients.workloads import Clients
from chaos.cluster.namespaces import SMALL_DISK_BYTES, Sandbox
from chaos.cluster.pods import ROOT
from chaos.cluster.resources import Sample, pictures, write_samples
from chaos.discovery import Credentials
from chaos.experiment import DISK_KIND, Experiment, Fault, load
from chaos.judge.history import HistoryWriter, read_history
from chaos.judge.judge import Verdict, judge_history
from chaos.judge.operations import fold
from chaos.local import START_SECONDS, LocalCluster, entered_sandbox, faults_required, in_background, show_verdict
from chaos.pipeline.cases import CASES, CONCURRENCY, IN_FLIGHT, Case
from chaos.pipeline.plans import POISONED, STAGES
from chaos.pipeline.publishers import Publishers
from chaos.pipeline.queues import Queues
from chaos.pipeline.workers import TYPESCRIPT_PROGRAM, Workers
from chaos.report import write_report
from chaos.shutdown import WATCH_SECONDS

ADMIN_TOKEN = "not-a-token-outside-of-a-run"  # noqa: S105
KILL_LEADER = ROOT / "chaos/mesh/container-kill-leader.yaml"
KILL_SECONDS = 2.0
BALLAST = Fault(DISK_KIND, {"action": "full", "mode": "all"}, 0.0, 0.0)
TIMEOUT_SECONDS = 30.0
"""The clients' default. Without an experiment, the workers' timeout is cut to less than a stall."""
WINDOW_MS, SHORT_WINDOW_MS, SHORT_WINDOW_WITH_FAULTS_MS = 300_000, 2000, 15_000
"""A deduplication window must outlast a failover, or a retried write is stored twice."""
WORK_MS = 10
WORK_MS_PER_FAULT_SECOND = 10
"""Handlers are slower in a longer experiment. That bounds the number of jobs, whose outcomes must all be kept."""
POLL_SECONDS = 0.25
QUIET_WATCH_SECONDS = 2.0
"""Without faults, nothing needs to know the leader promptly, and the nodes are spared the requests."""


@dataclass(frozen=True, slots=True)
class Options:
    """The options of `python -m chaos run` that all cases share."""

    seconds: float
    times: int | None
    members: int
    scale: int
    stall: float
    patience: float
    seed: int
    target: Path


@dataclass(frozen=True, slots=True)
class Trial:
    """One case under one experiment, or under none."""

    case_name: str
    case: Case
    experiment: Experiment | None

    @property
    def name(self) -> str:
        return f"{self.case_name}-{self.experiment.name}" if self.experiment else self.case_name

    @property
    def has_faults(self) -> bool:
        """Whether it has an experiment or the kills, during which the publishers go on."""
        return self.experiment is not None or self.case.has_kills

    @property
    def cluster(self) -> object:
        """Successive trials share a cluster if this is equal."""
        return self.case.nodes, self.case.disk_room_bytes, self.experiment is not None and self.experiment.is_relayed


class PipelineRun:
    """One trial, on a cluster that is running."""

    def __init__(
        self, cluster: LocalCluster, clients: Clients, trial: Trial, options: Options, workers: Workers
    ) -> None:
        self._cluster = cluster
        self._clients = clients
        self._trial = trial
        self._case = trial.case
        self._options = options
        self._workers = workers
        self._queues = Queues(clients, f"{trial.name}.", options.patience)

    async def run(self) -> None:
        """Records the trial's history. Raises: TimeoutError if the cluster does not recover."""
        case, clients, queues, workers = self._case, self._clients, self._queues, self._workers
        clients.note("info", "limit", detail=case.refusal)
        if case.in_flight_max:
            clients.note("info", "limit", detail=IN_FLIGHT)
        if case.may_omit_results:
            clients.note("info", "results may be omitted")
        exit_count = self._exit_count()
        secret = await queues.declare(case, self._window_ms())
        publishers = Publishers(clients, queues.prefix, secret, case, self._options.scale, self._work_ms())
        async with in_background(*(workers.supervise(stage, self._settings(stage, secret)) for stage in STAGES)):
            await self._cluster.until("the workers are ready", workers.are_ready, at_least=START_SECONDS)
            await publishers.fill()
            await self._resume()
            if case.has_ballast:
                await self._fill_disks()
            await self._inject_faults(publishers)
            if is_drained := await self._drain():
                clients.note("info", "pipeline drained")
                with suppress(TimeoutError):  # The judge finds the refusals in the history.
                    for stage in STAGES:
                        await self._cluster.until("there is room", partial(publishers.has_room, stage))
            await self._audit(publishers, can_drain=is_drained)
        if not (self._trial.has_faults or case.has_ballast) and self._exit_count() > exit_count:
            clients.note("info", "not whole", detail="a node has exited, although the run had no fault")
        if not case.disk_room_bytes:  # The copies of the stores would need room.
            await self._cluster.compare_stores(self._trial.name, clients)
        await queues.delete()

    def _exit_count(self) -> int:
        return sum(pod.ended_count for pod in self._cluster.injector.pods)

    def _window_ms(self) -> int:
        if not self._case.has_short_window:
            return WINDOW_MS
        return SHORT_WINDOW_WITH_FAULTS_MS if self._trial.experiment else SHORT_WINDOW_MS

    def _work_ms(self) -> int:
        seconds = KILL_SECONDS if self._case.has_kills else 0.0
        if (experiment := self._trial.experiment) is not None:
            seconds += self._options.times * experiment.seconds if self._options.times else self._options.seconds
        return WORK_MS + int(seconds * WORK_MS_PER_FAULT_SECOND)

    def _settings(self, stage: str, secret: str) -> dict[str, object]:
        timeout = TIMEOUT_SECONDS if self._trial.has_faults else min(TIMEOUT_SECONDS, self._options.stall * 3 / 4)
        return {
            "urls": list(self._cluster.client_urls.values()),
            "token": secret,
            "topic": self._queues.prefix + stage,
            "consumer": stage,
            "concurrency": CONCURRENCY,
            "timeoutMs": int(timeout * 1000),
            "leaseMs": self._case.lease_ms,
        }

    async def _resume(self) -> None:
        """In a staged case, a stage runs against the full queue of the next for longer than its client's timeout."""
        for stage in STAGES:
            await self._queues.resume(stage)
            if self._case.is_staged and stage != STAGES[-1]:
                end = time.monotonic() + self._options.stall
                while time.monotonic() < end:
                    await asyncio.sleep(POLL_SECONDS)
                    if 0 < self._case.in_flight_max <= await self._queues.in_flight_count():
                        self._clients.note("info", "limit reached", detail=IN_FLIGHT)

    async def _fill_disks(self) -> None:
        """Has another file take the rest of each disk, until a majority of the nodes has been down for a stall."""
        cluster, pods = self._cluster, self._cluster.injector.pods

        async def have_exited() -> bool:
            return sum(not pod.is_running for pod in pods) > len(pods) // 2

        for pod in pods:
            pod.is_held = True
        self._clients.note("info", "fault begins", detail="ballast", mode=BALLAST.mode, topic=self._trial.name)
        _, end = await asyncio.to_thread(cluster.injector.begin, BALLAST)
        try:
            await cluster.until("the nodes have exited", have_exited)
            await asyncio.sleep(self._options.stall)
            self._clients.note("info", "fault ends", detail="ballast")
        except TimeoutError as error:
            cluster.console.print(f"  the full disks do not count: {error}")
            self._clients.note("info", "fault withdrawn", detail="ballast")
        finally:
            await asyncio.to_thread(end)
        await cluster.until("the cluster has recovered from its full disks", self._clients.are_ready)

    async def _inject_faults(self, publishers: Publishers) -> None:
        cluster, options, experiment = self._cluster, self._options, self._trial.experiment
        if not self._trial.has_faults:
            return
        dropped_bytes = cluster.injector.disks.dropped_bytes
        async with in_background(*map(publishers.keep_full, STAGES)):
            if self._case.has_kills:
                await cluster.round(load(KILL_LEADER), -1, KILL_SECONDS, self._clients)
            if experiment is not None:
                for turn in range(options.times or 1):
                    await cluster.round(experiment, turn, None if options.times else options.seconds, self._clients)
        self._clients.note("info", "dropped", index=cluster.injector.disks.dropped_bytes - dropped_bytes)

    async def _audit(self, publishers: Publishers, *, can_drain: bool) -> None:
        """Records the outcomes of a time at which the pipeline is empty, unless it is stuck.

        A publish with an unknown outcome may arrive while they are read, because TCP retransmits it after its timeout.
        """
        queues, ids = self._queues, self._workers.ids
        while True:
            can_drain = can_drain and await self._drain()
            ran_count = len(ids)
            is_empty = not await queues.stored_count()
            outcomes = await queues.outcomes(publishers.kept, ids)
            if not can_drain or (is_empty and not await queues.stored_count() and len(ids) == ran_count):
                queues.record(outcomes)
                return

    async def _drain(self) -> bool:
        """Returns whether the queues have become empty. Only a job's first run and a smaller backlog are progress."""
        ran_count, least, end = -1, 0, 0.0
        while stored_count := await self._queues.stored_count():
            if len(self._workers.ids) > ran_count or stored_count < least:
                ran_count, least, end = len(self._workers.ids), stored_count, time.monotonic() + self._options.patience
            elif time.monotonic() > end:
                self._cluster.console.print(f"  the pipeline has made no progress for {self._options.patience:.0f} s")
                return False
            await asyncio.sleep(POLL_SECONDS)
        return True


async def _run_trial(cluster: LocalCluster, trial: Trial, options: Options, typescript: list[str]) -> Verdict:
    target = options.target / trial.name
    target.mkdir(parents=True, exist_ok=True)
    samples: list[Sample] = []
    begin = time.monotonic()
    with HistoryWriter(target / "history.jsonl") as writer:
        clients = Clients(cluster.urls, writer, options.seed, services=cluster.relay_urls)
        clients.open(Credentials(ADMIN_TOKEN))
        try:
            async with cluster.watched(clients, samples, WATCH_SECONDS if trial.has_faults else QUIET_WATCH_SECONDS):
                await PipelineRun(cluster, clients, trial, options, Workers(clients, typescript, target)).run()
        except TimeoutError as error:
            clients.note("info", "not whole", detail=str(error))
        finally:
            await clients.close()
    required = faults_required([trial.experiment] if trial.experiment else [], options.seconds, options.times)
    required = replace(
        required,
        faults_min=required.faults_min + trial.case.has_kills + trial.case.has_ballast,
        leader_changes_min=required.leader_changes_min + trial.case.has_kills,
        kills_min=len(STAGES) if trial.case.has_kills else len(POISONED) * trial.case.has_poison,
    )
    history = fold(read_history(target / "history.jsonl"))
    verdict = judge_history(history, required)
    write_samples(target / "resources.csv", samples)
    write_report(target, history, verdict, repeat=_command(trial, options), pictures=pictures(samples))
    cluster.console.print(f"{trial.name}: {time.monotonic() - begin:.1f} s")
    show_verdict(verdict, options.seed, target, cluster.console)
    return verdict


def _command(trial: Trial, options: Options) -> str:
    words = f"--pipeline {trial.case_name} --scale {options.scale} --stall {options.stall:g}"
    if trial.experiment is not None:
        length = f"--seconds {options.seconds:g}" if options.times is None else f"--times {options.times}"
        words = f"{trial.experiment.arguments} {length} {words}"
    return f"python -m chaos run {words} --members {options.members} --seed {options.seed}"


def _leave_room(disk: Path, room_bytes: int) -> None:
    """Has a file take all but this much of the space above the node's mark, which is a quarter of a small disk.

    A smaller disk would not do, because the store's compactions must fit into the space below the mark.
    """
    usage = shutil.disk_usage(disk)
    if (taken_bytes := usage.free - usage.total // 4 - room_bytes) > 0:
        with (disk / "taken").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, taken_bytes)


async def _run_on_one_cluster(
    sandbox: Sandbox, trials: Sequence[Trial], options: Options, typescript: list[str], console: Console
) -> list[Verdict]:
    case, experiments = trials[0].case, [trial.experiment for trial in trials if trial.experiment]
    settings = {"admin_token": ADMIN_TOKEN, **case.nodes}
    disk_bytes = SMALL_DISK_BYTES if case.disk_room_bytes else 0
    cluster = LocalCluster(
        sandbox, experiments, options.seed, console, options.patience, settings=settings, disk_bytes=disk_bytes
    )
    if case.disk_room_bytes:
        for pod in cluster.injector.pods:
            _leave_room(pod.disk, case.disk_room_bytes)
    async with cluster.running(options.target / trials[0].name):
        return [await _run_trial(cluster, trial, options, typescript) for trial in trials]


def run(names: Sequence[str], experiments: Sequence[Experiment], options: Options, console: Console) -> list[Verdict]:
    """Runs each case under each experiment, and returns the verdicts. Needs root. Raises: NoTypeScriptError.

    Each gets a directory below the target. The nodes' logs are in that of the first trial on their cluster.
    """
    faults: Sequence[Experiment | None] = experiments or [None]
    trials = [Trial(name, CASES[name](options.scale), experiment) for name in names for experiment in faults]
    verdicts: list[Verdict] = []
    with TemporaryDirectory() as directory:
        if (typescript := typescript_command(Path(directory), TYPESCRIPT_PROGRAM)) is None:
            raise NoTypeScriptError("the TypeScript worker needs Node.js, and 'npm install' in clients/typescript")
        for _, group in groupby(trials, key=lambda trial: trial.cluster):
            shared = list(group)
            with entered_sandbox([each.experiment for each in shared if each.experiment], options.members) as sandbox:
                verdicts += asyncio.run(_run_on_one_cluster(sandbox, shared, options, typescript, console))
    return verdicts
