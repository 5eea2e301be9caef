"""Starts a local cluster and its clients, runs experiments one after the other, and judges the history.

The run's processes, namespaces and mounts are removed however it ends.
"""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from rich.console import Console

from chaos.clients.leasing import Queue
from chaos.clients.meters import NO_TYPESCRIPT, TYPESCRIPT, Meters, library_commands
from chaos.clients.workloads import Clients
from chaos.cluster.namespaces import Sandbox
from chaos.cluster.resources import Sample, pictures, write_samples
from chaos.experiment import Experiment
from chaos.judge.coverage import Requirements
from chaos.judge.history import HistoryWriter, read_history
from chaos.judge.judge import Verdict, judge_history
from chaos.judge.operations import fold
from chaos.local import START_SECONDS, LocalCluster, entered_sandbox, faults_required, show_verdict
from chaos.pauses import describe_pauses
from chaos.report import write_report

ACKNOWLEDGED_MIN_PER_SECOND = 10
ACKNOWLEDGED_PER_ROUND = 100
"""The number of acknowledgements that are awaited before the first fault, and after each round of an experiment."""


class Run(LocalCluster):
    """One run, in a sandbox that already exists."""

    def __init__(
        self,
        sandbox: Sandbox,
        experiments: Sequence[Experiment],
        target: Path,
        seed: int,
        console: Console,
        patience: float,
    ) -> None:
        super().__init__(sandbox, experiments, seed, console, patience)
        self.experiments = experiments
        self.target = target
        self.libraries: dict[str, list[str]] = {}
        """The commands of the client libraries that are measured."""

    async def run(self, seconds: float, times: int | None) -> Verdict:
        """Runs each experiment for `seconds`, or `times` times if that is given, and returns the verdict."""
        experiments = self.experiments
        with HistoryWriter(self.target / "history.jsonl") as writer:
            clients = Clients(self.urls, writer, self.seed, services=self.relay_urls)
            queue, meters = Queue(clients, self.seed), Meters(clients)
            samples: list[Sample] = []
            try:
                clients.open()
                async with self.running(self.target), self.watched(clients, samples):
                    clients.start(publishers=6, keyed=4, batches=2, consumers=2, readers=2)
                    queue.start(publishers=2, workers=3)
                    for name, command in self.libraries.items():
                        await meters.start_library(name, command, list(self.client_urls.values()))
                    meters.start_addresses(self.nodes)
                    try:
                        # A fault that comes before the first acknowledgement has nothing to lose.
                        loaded = partial(clients.have_more_than, ACKNOWLEDGED_PER_ROUND)
                        await self.until("publishes are acknowledged", loaded, at_least=START_SECONDS)
                        await self.until("all meters publish", meters.have_all_measured, at_least=START_SECONDS)
                        for experiment in experiments:
                            await self._experiment(experiment, seconds, times, clients)
                        await self.end(clients, queue)
                    except TimeoutError as error:
                        await self.end_unrecovered(error, clients)
                    clients.note("info", "dropped", index=self.injector.disks.dropped_bytes)
            finally:
                await clients.close()
                await meters.close()
        history = fold(read_history(self.target / "history.jsonl"))
        verdict = judge_history(history, _requirements(experiments, seconds, times))
        words = [str(experiment.path) for experiment in experiments]
        words += [f"--role {experiment.role}" for experiment in experiments if experiment.role]
        files = " ".join(dict.fromkeys(words))
        length = f"--seconds {seconds:g}" if times is None else f"--times {times}"
        again = f"python -m chaos run {files} {length} --members {len(self.nodes)} --seed {self.seed}"
        again += " --clients" if self.libraries else ""
        for line in describe_pauses(history):
            self.console.print(line)
        write_samples(self.target / "resources.csv", samples)
        write_report(self.target, history, verdict, repeat=again, pictures=pictures(samples))
        return verdict

    async def _experiment(self, experiment: Experiment, seconds: float, times: int | None, clients: Clients) -> None:
        begin = time.monotonic()
        acknowledged = len(clients.acknowledged)
        for turn in range(times or 1):
            await self.round(experiment, turn, None if times else seconds, clients)
            enough = partial(clients.have_more_than, len(clients.acknowledged) + ACKNOWLEDGED_PER_ROUND)
            await self.until("publishes are acknowledged again", enough)
        done = len(clients.acknowledged) - acknowledged
        self.console.print(f"{experiment.name}: {time.monotonic() - begin:.1f} s, {done} acknowledged")
        async with clients.paused():
            await self.compare_stores(experiment.name, clients)


def _requirements(experiments: Sequence[Experiment], seconds: float, times: int | None) -> Requirements:
    each = int(seconds * ACKNOWLEDGED_MIN_PER_SECOND) if times is None else times * ACKNOWLEDGED_PER_ROUND // 2
    return replace(
        faults_required(experiments, seconds, times),
        acknowledged_min=each * len(experiments),
        digests_min=len(experiments),
    )


def run(
    experiments: Sequence[Experiment],
    *,
    seconds: float,
    times: int | None,
    members: int,
    has_libraries: bool,
    patience: float,
    seed: int,
    target: Path,
    console: Console,
) -> Verdict:
    """Runs the experiments, writes the history and the report into `target`, and returns the verdict. Needs root."""
    target.mkdir(parents=True, exist_ok=True)
    with entered_sandbox(experiments, members) as sandbox:
        one = Run(sandbox, experiments, target, seed, console, patience)
        if has_libraries:
            one.libraries = library_commands(sandbox.directory)
            if TYPESCRIPT not in one.libraries:
                console.print(NO_TYPESCRIPT)
        verdict = asyncio.run(one.run(seconds, times))
    show_verdict(verdict, seed, target, console)
    return verdict
