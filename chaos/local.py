"""Runs the nodes of a local cluster, and injects an experiment's faults into them. The load is up to the caller."""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import AsyncIterator, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from rich.console import Console

from chaos.clients.workloads import Clients
from chaos.cluster.namespaces import SMALL_DISK_BYTES, Sandbox
from chaos.cluster.pods import RAFT, Pod, build_shim
from chaos.cluster.resources import Sample, watch
from chaos.cluster.stores import digests
from chaos.experiment import Experiment, Fault, paced
from chaos.faults.faults import End, Injector, NotInForceError
from chaos.judge.coverage import Requirements
from chaos.judge.judge import Verdict
from chaos.shutdown import WATCH_SECONDS, Ending

START_SECONDS = 60.0
DIGEST_TRIES = 100
"""Upkeep appends entries even while the clients pause, so a node is often one entry behind."""


class LocalCluster(Ending):
    """The nodes of one run, in a sandbox that already exists."""

    def __init__(
        self,
        sandbox: Sandbox,
        experiments: Sequence[Experiment],
        seed: int,
        console: Console,
        patience: float,
        *,
        settings: Mapping[str, object] | None = None,
        disk_bytes: int = 0,
    ) -> None:
        """Prepares the nodes for these experiments. With `disk_bytes`, each node gets a file system of that size."""
        super().__init__(sandbox.nodes, patience, console)
        self.seed = seed
        kinds = set().union(*(experiment.kinds for experiment in experiments))
        actions = set().union(*(experiment.disk_actions for experiment in experiments))
        preload = [build_shim(sandbox.directory, "disk")] if "IOChaos" in kinds else []
        if "power-loss" in actions:
            preload.append(build_shim(sandbox.directory, "io_log"))
        if "TimeChaos" in kinds:
            preload.append(build_shim(sandbox.directory, "clock"))
        peers = ",".join(f"{name}={sandbox.addresses[name]}:{RAFT}" for name in self.nodes)
        settings = {"request_timeout_ms": 4000, **(settings or {})}
        environment = {f"FALCONQ_{name.upper()}": str(value) for name, value in settings.items()}
        pods = {name: Pod(name, sandbox, peers, preload, environment) for name in self.nodes}
        if disk_bytes or "full" in actions:
            for pod in pods.values():
                sandbox.mount_small_disk(pod.disk, disk_bytes or SMALL_DISK_BYTES)
        self.urls = {name: pod.url for name, pod in pods.items()}
        self.injector = Injector(sandbox, pods, seed)

    @asynccontextmanager
    async def running(self, target: Path) -> AsyncIterator[None]:
        """Runs the nodes during the block, and then copies their logs into `target`."""
        try:
            async with in_background(*(pod.supervise() for pod in self.injector.pods)):
                yield
        finally:
            self.injector.close()
            for pod in self.injector.pods:
                pod.kill()
                if pod.log.exists():
                    shutil.copy(pod.log, target)

    @asynccontextmanager
    async def watched(
        self, clients: Clients, samples: list[Sample], period: float = WATCH_SECONDS
    ) -> AsyncIterator[None]:
        """Waits until the cluster is ready. During the block, it records the leaders and samples the nodes."""
        await self.until("the cluster is ready", clients.are_ready, at_least=START_SECONDS)
        self.injector.leader = None
        async with in_background(self._watch_leader(clients, period), watch(self.injector.pods, samples)):
            await self.until("a leader is known", self.injector.knows_leader)
            yield

    async def compare_stores(self, name: str, clients: Clients) -> None:
        """Records a digest of each node's store, taken when all have applied the same index."""
        for _ in range(DIGEST_TRIES):
            await self.until("the nodes have applied the same index", clients.have_converged)
            found = await asyncio.to_thread(digests, self.injector.pods)
            if found is not None:
                break
        else:
            raise TimeoutError(f"the nodes' applied indexes differed in all {DIGEST_TRIES} comparisons after {name}")
        for node, digest in found.items():
            clients.note("info", "store", node=node, topic=name, detail=digest)

    async def round(self, experiment: Experiment, turn: int, seconds: float | None, clients: Clients) -> None:
        """Runs the experiment for `seconds`, or once with its own timing, and waits until the cluster has recovered."""
        begin = time.monotonic()
        tasks: list[asyncio.Task[None]] = []
        for number, (at, step) in enumerate(paced(experiment, seconds)):
            await asyncio.sleep(max(0.0, begin + at - time.monotonic()))
            if isinstance(step, Fault):
                name = f"{experiment.name} {turn}.{number}"
                tasks.append(asyncio.create_task(self._fault(experiment.name, name, step, clients)))
            else:
                await asyncio.gather(*tasks)
                await self.until("the cluster is ready", clients.are_ready)
        await asyncio.gather(*tasks)
        await asyncio.sleep(max(0.0, begin + (seconds or 0.0) - time.monotonic()))
        await self.until(f"the cluster has recovered from {experiment.name}", clients.are_ready)

    async def _fault(self, experiment: str, name: str, fault: Fault, clients: Clients) -> None:
        clients.note("info", "fault begins", detail=name, mode=fault.mode, topic=experiment)
        end: End | None = None
        try:
            names, end = await asyncio.to_thread(self.injector.begin, fault)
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

    async def _watch_leader(self, clients: Clients, period: float) -> None:
        """Records each change of leader, going by the highest term that any node reports."""
        while True:
            views = await asyncio.gather(*(clients.view(node) for node in self.nodes))
            known = [(view["term"], view["leader"]) for view in views if view is not None and view["leader"]]
            if known:
                leader = str(max(known)[1])
                if leader != self.injector.leader:
                    self.injector.leader = leader
                    clients.note("info", "leader", node=leader)
            await asyncio.sleep(period)


@asynccontextmanager
async def in_background(*coroutines: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Runs the coroutines during the block, and then cancels them. Raises: what one of them has raised."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
    for result in results:
        if isinstance(result, Exception):
            raise result


def faults_required(experiments: Sequence[Experiment], seconds: float, times: int | None) -> Requirements:
    """Returns the faults and their effects that a run of these experiments must show."""
    steps = [step for experiment in experiments for _, step in paced(experiment, None if times else seconds)]
    return Requirements(
        leader_changes_min=sum(experiment.changes_leader for experiment in experiments),
        faults_min=(times or 1) * sum(isinstance(step, Fault) for step in steps),
        dropped_min=int(any("power-loss" in experiment.disk_actions for experiment in experiments)),
    )


def show_verdict(verdict: Verdict, seed: int, target: Path, console: Console) -> None:
    """Prints the verdict, and writes it to `verdict.txt`."""
    lines = [*verdict.describe(), f"seed {seed}"]
    (target / "verdict.txt").write_text("\n".join(lines) + "\n")
    for line in lines:
        console.print(line, markup=False, highlight=False)
