"""Runs the nodes of a local cluster, and injects an experiment's faults into them. The load is up to the caller."""

import asyncio
import os
import shutil
import time
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console

from chaos.clients.workloads import Clients
from chaos.cluster.namespaces import SMALL_DISK_BYTES, Sandbox
from chaos.cluster.pods import RAFT, SHARD, Pod, build_shim, environment_of
from chaos.cluster.resources import Sample, watch
from chaos.cluster.stores import digests
from chaos.experiment import Experiment, Fault, paced
from chaos.faults.effects import End, NotInForceError
from chaos.faults.faults import Injector, bytes_per_second
from chaos.judge.coverage import Requirements
from chaos.judge.judge import Verdict
from chaos.shutdown import WATCH_SECONDS, Ending

START_SECONDS = 60.0
DEFAULT_TIMEOUT = {"request_timeout_ms": 10_000}
"""The product's default, for the runs that measure what users would see. The others shorten it."""
RELAYS, RELAYS_SHARD = ("r1", "r2", "r3"), "shard-1"
TRAFFIC_SECONDS = 0.1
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
        source: Path | None = None,
    ) -> None:
        """Prepares the nodes for these experiments.

        With `disk_bytes`, each node gets a file system of that size. With `source`, they run the product from there.
        """
        super().__init__(sandbox.nodes, patience, console)
        self.seed = seed
        kinds = set().union(*(experiment.kinds for experiment in experiments))
        actions = set().union(*(experiment.disk_actions for experiment in experiments))
        preload = [build_shim(sandbox.directory, "disk")] if "IOChaos" in kinds or "repair" in actions else []
        if "power-loss" in actions:
            preload.append(build_shim(sandbox.directory, "io_log"))
        if "TimeChaos" in kinds:
            preload.append(build_shim(sandbox.directory, "clock"))
        settings = {"request_timeout_ms": 4000, **(settings or {})}
        if "repair" in actions:
            settings["store_repair_interval_ms"] = 0
        if sandbox.relays:
            settings["directory"] = ",".join(f"{sandbox.addresses[name]}:{SHARD}" for name in self.nodes)

        def pod_of(name: str, members: Sequence[str], **own: str) -> Pod:
            if sandbox.relays:
                own["shard_address"] = f"{sandbox.addresses[name]}:{SHARD}"
            environment = {f"FALCONQ_{setting.upper()}": str(value) for setting, value in (settings | own).items()}
            peers = ",".join(f"{member}={sandbox.addresses[member]}:{RAFT}" for member in members)
            return Pod(name, sandbox, peers, preload, environment | (environment_of(source) if source else {}))

        pods = {name: pod_of(name, self.nodes) for name in self.nodes}
        self._relays = [pod_of(name, sandbox.relays, shard=RELAYS_SHARD) for name in sandbox.relays]
        if disk_bytes or "full" in actions:
            for pod in pods.values():
                sandbox.mount_small_disk(pod.disk, disk_bytes or SMALL_DISK_BYTES)
        self.urls = {name: pod.url for name, pod in pods.items()}
        self.relay_urls = {pod.name: pod.url for pod in self._relays}
        self.client_urls = self.relay_urls or self.urls
        """The addresses that the client libraries get."""
        self.injector = Injector(sandbox, pods, seed)

    @asynccontextmanager
    async def running(self, target: Path) -> AsyncIterator[None]:
        """Runs the nodes during the block, and then copies their logs into `target`."""
        pods = [*self.injector.pods, *self._relays]
        try:
            async with in_background(*(pod.supervise() for pod in pods)):
                yield
        finally:
            self.injector.close()
            for pod in pods:
                pod.kill()
                if pod.log.exists():
                    shutil.copy(pod.log, target)

    @asynccontextmanager
    async def watched(
        self, clients: Clients, samples: list[Sample], period: float = WATCH_SECONDS
    ) -> AsyncIterator[None]:
        """Waits until the cluster is ready. During the block, it records the leaders and samples the nodes."""
        await self.until("the cluster is ready", clients.are_ready, at_least=START_SECONDS)
        if self._relays:
            await self.until("the second shard is ready", partial(self._add_relays, clients), at_least=START_SECONDS)
        self.injector.leader = None
        async with in_background(self._watch_leader(clients, period), watch(self.injector.pods, samples)):
            await self.until("a leader is known", self.injector.knows_leader)
            yield

    async def _add_relays(self, clients: Clients) -> bool:
        """Returns whether they are ready. Their shard stays closed, so all topics are on the nodes that get faults."""
        if all(await asyncio.gather(*map(clients.is_ready, self.relay_urls))):
            return True
        await clients.request("POST", self.nodes[0], "/v1/shards", json={"name": RELAYS_SHARD})
        return False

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
                tasks.append(asyncio.create_task(self._fault(experiment, name, step, clients)))
            else:
                await asyncio.gather(*tasks)
                await self.until("the cluster is ready", clients.are_ready)
        await asyncio.gather(*tasks)
        await asyncio.sleep(max(0.0, begin + (seconds or 0.0) - time.monotonic()))
        await self.until(f"the cluster has recovered from {experiment.name}", clients.are_ready)

    async def _fault(self, experiment: Experiment, name: str, fault: Fault, clients: Clients) -> None:
        async with self.injected(experiment, name, fault, clients):
            await asyncio.sleep(fault.seconds or 1.0)

    @asynccontextmanager
    async def injected(
        self, experiment: Experiment, name: str, fault: Fault, clients: Clients, names: list[str] | None = None
    ) -> AsyncIterator[None]:
        """Keeps the fault in force during the block, on these nodes or those that it selects, and records it."""
        clients.note("info", "fault begins", detail=name, mode=fault.mode, topic=experiment.name)
        end: End | None = None
        try:
            faulty, end = await asyncio.to_thread(self.injector.begin, fault, names)
            self.console.print(f"  {fault.mode} on {', '.join(faulty)} for {fault.seconds:.1f} s")
            rate = experiment.annotations.get("traffic")
            async with in_background(*([self._send_traffic(rate, faulty, clients)] if rate else [])):
                yield
        finally:
            try:
                if end is not None:
                    await asyncio.to_thread(end)
                clients.note("info", "fault ends", detail=name)
            except NotInForceError as error:
                self.console.print(f"  {name} does not count: {error}")
                clients.note("info", "fault withdrawn", detail=name)

    async def _send_traffic(self, rate: str, faulty: list[str], clients: Clients) -> None:
        """Offers a sound node publishes at this rate, however slowly it responds. They are not judged."""
        node = next((name for name in self.nodes if name not in faulty), self.nodes[0])
        size = int(bytes_per_second(rate) * TRAFFIC_SECONDS)
        async with asyncio.TaskGroup() as requests:  # The requests' timeout bounds their number.
            while True:
                body = {"message": os.urandom(size // 2).hex()}
                requests.create_task(clients.request("POST", node, "/topic/traffic/publish", json=body))
                await asyncio.sleep(TRAFFIC_SECONDS)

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


@contextmanager
def entered_sandbox(experiments: Sequence[Experiment], members: int) -> Iterator[Sandbox]:
    """Moves this thread into a new sandbox for the experiments, and removes the sandbox after the block."""
    is_relayed = any(experiment.is_relayed for experiment in experiments)
    sandbox = Sandbox([f"n{number + 1}" for number in range(members)], RELAYS if is_relayed else ())
    try:
        sandbox.enter()
        yield sandbox
    finally:
        sandbox.close()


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
