"""Starts a local cluster and its clients, runs experiments one after the other, and judges the history.

The run's processes, namespaces and mounts are removed however it ends.
"""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from rich.console import Console

from chaos.clients.leasing import Queue
from chaos.clients.meters import NO_TYPESCRIPT, TYPESCRIPT, Meters, library_commands
from chaos.clients.workloads import Clients
from chaos.cluster.namespaces import Sandbox
from chaos.cluster.pods import RAFT, Pod, build_shim
from chaos.cluster.resources import Sample, pictures, watch, write_samples
from chaos.cluster.stores import digests
from chaos.experiment import Experiment, Fault, load, paced
from chaos.faults.faults import End, Injector, NotInForceError
from chaos.judge.coverage import Requirements
from chaos.judge.history import HistoryWriter, read_history
from chaos.judge.judge import Verdict, judge_history
from chaos.judge.operations import fold
from chaos.pauses import describe_pauses
from chaos.report import write_report
from chaos.shutdown import WATCH_SECONDS, Ending

START_SECONDS = 60.0
ACKNOWLEDGED_MIN_PER_SECOND = 10
DIGEST_TRIES = 100
"""Upkeep appends entries even while the clients pause, so a node is often one entry behind."""
ACKNOWLEDGED_PER_ROUND = 100
"""The number of acknowledgements that are awaited before the first fault, and after each round of an experiment."""


class Run(Ending):
    """One run, in a sandbox that already exists."""

    def __init__(self, sandbox: Sandbox, target: Path, seed: int, console: Console, patience: float) -> None:
        super().__init__(sandbox.nodes, patience, console)
        self.sandbox = sandbox
        self.target = target
        self.seed = seed
        self.libraries: dict[str, list[str]] = {}
        """The commands of the client libraries that are measured."""

    async def run(self, experiments: Sequence[Experiment], seconds: float, times: int | None) -> Verdict:
        """Runs each experiment for `seconds`, or `times` times if that is given, and returns the verdict."""
        with HistoryWriter(self.target / "history.jsonl") as writer:
            pods = self._pods(experiments)
            clients = Clients({name: pod.url for name, pod in pods.items()}, writer, self.seed)
            queue, meters = Queue(clients, self.seed), Meters(clients)
            injector = Injector(self.sandbox, pods, self.seed)
            supervisors = [asyncio.create_task(pod.supervise()) for pod in pods.values()]
            watchers: list[asyncio.Task[None]] = []
            samples: list[Sample] = []
            try:
                clients.open()
                await self.until("the cluster is ready", clients.are_ready, at_least=START_SECONDS)
                watchers.append(asyncio.create_task(self._watch(clients, injector)))
                watchers.append(asyncio.create_task(watch(list(pods.values()), samples)))
                await self.until("a leader is known", injector.knows_leader)
                clients.start(publishers=6, keyed=4, batches=2, consumers=2, readers=2)
                queue.start(publishers=2, workers=3)
                for name, command in self.libraries.items():
                    await meters.start_library(name, command, [pod.url for pod in pods.values()])
                meters.start_addresses(self.nodes)
                try:
                    # A fault that comes before the first acknowledgement has nothing to lose.
                    loaded = partial(clients.have_more_than, ACKNOWLEDGED_PER_ROUND)
                    await self.until("publishes are acknowledged", loaded, at_least=START_SECONDS)
                    await self.until("all meters publish", meters.have_all_measured, at_least=START_SECONDS)
                    for experiment in experiments:
                        await self._experiment(experiment, seconds, times, clients, injector)
                    await self.end(clients, queue)
                except TimeoutError as error:
                    await self.end_unrecovered(error, clients)
                clients.note("info", "dropped", index=injector.disks.dropped_bytes)
            finally:
                for task in (*supervisors, *watchers):
                    task.cancel()
                await asyncio.gather(*supervisors, *watchers, return_exceptions=True)
                injector.close()
                await clients.close()
                await meters.close()
                for pod in pods.values():
                    pod.kill()
                    if pod.log.exists():
                        shutil.copy(pod.log, self.target)
        history = fold(read_history(self.target / "history.jsonl"))
        verdict = judge_history(history, _requirements(experiments, seconds, times))
        files = " ".join(str(experiment.path) for experiment in experiments)
        length = f"--seconds {seconds:g}" if times is None else f"--times {times}"
        again = f"python -m chaos run {files} {length} --members {len(self.nodes)} --seed {self.seed}"
        again += " --clients" if self.libraries else ""
        for line in describe_pauses(history):
            self.console.print(line)
        write_samples(self.target / "resources.csv", samples)
        write_report(self.target, history, verdict, repeat=again, pictures=pictures(samples))
        return verdict

    def _pods(self, experiments: Sequence[Experiment]) -> dict[str, Pod]:
        kinds = set().union(*(experiment.kinds for experiment in experiments))
        actions = set().union(*(experiment.disk_actions for experiment in experiments))
        preload = [build_shim(self.sandbox.directory, "disk")] if "IOChaos" in kinds else []
        if "power-loss" in actions:
            preload.append(build_shim(self.sandbox.directory, "io_log"))
        if "TimeChaos" in kinds:
            preload.append(build_shim(self.sandbox.directory, "clock"))
        peers = ",".join(f"{name}={self.sandbox.addresses[name]}:{RAFT}" for name in self.nodes)
        settings = {"FALCONQ_REQUEST_TIMEOUT_MS": "4000"}
        pods = {name: Pod(name, self.sandbox, peers, preload, settings) for name in self.nodes}
        if "full" in actions:
            for pod in pods.values():
                self.sandbox.mount_small_disk(pod.disk)
        return pods

    async def _watch(self, clients: Clients, injector: Injector) -> None:
        """Records each change of leader, going by the highest term that any node reports."""
        while True:
            views = await asyncio.gather(*(clients.view(node) for node in self.nodes))
            known = [(view["term"], view["leader"]) for view in views if view is not None and view["leader"]]
            if known:
                leader = str(max(known)[1])
                if leader != injector.leader:
                    injector.leader = leader
                    clients.note("info", "leader", node=leader)
            await asyncio.sleep(WATCH_SECONDS)

    async def _experiment(
        self, experiment: Experiment, seconds: float, times: int | None, clients: Clients, injector: Injector
    ) -> None:
        begin = time.monotonic()
        acknowledged = len(clients.acknowledged)
        for turn in range(times or 1):
            await self._round(experiment, turn, None if times else seconds, clients, injector)
            enough = partial(clients.have_more_than, len(clients.acknowledged) + ACKNOWLEDGED_PER_ROUND)
            await self.until("publishes are acknowledged again", enough)
        done = len(clients.acknowledged) - acknowledged
        self.console.print(f"{experiment.name}: {time.monotonic() - begin:.1f} s, {done} acknowledged")
        async with clients.paused():
            await self._compare_stores(experiment.name, clients, injector)

    async def _compare_stores(self, name: str, clients: Clients, injector: Injector) -> None:
        """Records a digest of each node's store, taken when all have applied the same index."""
        for _ in range(DIGEST_TRIES):
            await self.until("the nodes have applied the same index", clients.have_converged)
            found = await asyncio.to_thread(digests, injector.pods)
            if found is not None:
                break
        else:
            raise TimeoutError(f"the nodes' applied indexes differed in all {DIGEST_TRIES} comparisons after {name}")
        for node, digest in found.items():
            clients.note("info", "store", node=node, topic=name, detail=digest)

    async def _round(
        self, experiment: Experiment, turn: int, seconds: float | None, clients: Clients, injector: Injector
    ) -> None:
        begin = time.monotonic()
        tasks: list[asyncio.Task[None]] = []
        for number, (at, step) in enumerate(paced(experiment, seconds)):
            await asyncio.sleep(max(0.0, begin + at - time.monotonic()))
            if isinstance(step, Fault):
                name = f"{experiment.name} {turn}.{number}"
                tasks.append(asyncio.create_task(self._fault(experiment.name, name, step, clients, injector)))
            else:
                await asyncio.gather(*tasks)
                await self.until("the cluster is ready", clients.are_ready)
        await asyncio.gather(*tasks)
        await asyncio.sleep(max(0.0, begin + (seconds or 0.0) - time.monotonic()))
        await self.until(f"the cluster has recovered from {experiment.name}", clients.are_ready)

    async def _fault(self, experiment: str, name: str, fault: Fault, clients: Clients, injector: Injector) -> None:
        clients.note("info", "fault begins", detail=name, mode=fault.mode, topic=experiment)
        end: End | None = None
        try:
            names, end = await asyncio.to_thread(injector.begin, fault)
            self.console.print(f"  {fault.mode} on {', '.join(names)} for {fault.seconds:.1f} s")
            await asyncio.sleep(fault.seconds or 1.0)
        finally:
            try:
                if end is not None:
                    await asyncio.to_thread(end)
                clients.note("info", "fault ends", detail=name)
            except NotInForceError as error:
                self.console.print(f"  {name} does not count: {error}")
                clients.note("info", "fault withdrawn", detail=name)


def _requirements(experiments: Sequence[Experiment], seconds: float, times: int | None) -> Requirements:
    each = int(seconds * ACKNOWLEDGED_MIN_PER_SECOND) if times is None else times * ACKNOWLEDGED_PER_ROUND // 2
    turns = times or 1
    steps = [step for experiment in experiments for _, step in paced(experiment, None if times else seconds)]
    return Requirements(
        acknowledged_min=each * len(experiments),
        leader_changes_min=sum(experiment.changes_leader for experiment in experiments),
        faults_min=turns * sum(isinstance(step, Fault) for step in steps),
        digests_min=len(experiments),
        dropped_min=int(any("power-loss" in experiment.disk_actions for experiment in experiments)),
    )


def run(
    files: Sequence[Path],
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
    experiments = [load(path) for path in files]
    target.mkdir(parents=True, exist_ok=True)
    sandbox = Sandbox([f"n{number + 1}" for number in range(members)])
    try:
        sandbox.enter()
        one = Run(sandbox, target, seed, console, patience)
        if has_libraries:
            one.libraries = library_commands(sandbox.directory)
            if TYPESCRIPT not in one.libraries:
                console.print(NO_TYPESCRIPT)
        verdict = asyncio.run(one.run(experiments, seconds, times))
    finally:
        sandbox.close()
    lines = [*verdict.describe(), f"seed {seed}"]
    (target / "verdict.txt").write_text("\n".join(lines) + "\n")
    for line in lines:
        console.print(line, markup=False, highlight=False)
    return verdict
