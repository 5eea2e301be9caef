"""Load and judge beside faults that somebody else makes: on nodes that run elsewhere, known by their URLs.

What lives here: one run of clients over single nodes and a service before them, what was seen of the nodes meanwhile,
and the verdict.
Rules: topics are the run's own, so that runs follow each other on one cluster. A node that was seen not to be ready is
written down as a fault for so long; what slows a node down without that is not seen.
"""

from __future__ import annotations

import asyncio
import random
import time
from pathlib import Path

from rich.console import Console

from chaos.clients.leasing import Queue
from chaos.clients.workloads import Clients
from chaos.judge.coverage import Wants
from chaos.judge.history import HistoryWriter, read_history
from chaos.judge.judge import Verdict, judge_history
from chaos.judge.operations import fold
from chaos.report import write_report
from chaos.shutdown import WATCH_SECONDS, Ending

START_SECONDS = 120.0
ACKNOWLEDGED_MIN_PER_SECOND = 10
SEEN = "not ready"
"""The class of all faults that were only seen."""
SERVICE = "service"


class Watch(Ending):
    """One run beside faults."""

    def __init__(
        self, nodes: dict[str, str], service: str | None, target: Path, seed: int, patience: float, console: Console
    ) -> None:
        super().__init__(tuple(nodes), patience, console)
        self.urls = nodes
        self.service = service
        self.target = target
        self.seed = seed

    async def judged(self, seconds: float, *, faults_min: int) -> Verdict:
        """Clients ask for so long; the verdict on what they saw."""
        with HistoryWriter(self.target / "history.jsonl") as writer:
            services = {SERVICE: self.service} if self.service else {}
            prefix = f"judged-{self.seed:08x}-"
            clients = Clients(self.urls, writer, self.seed, services=services, prefix=prefix)
            queue = Queue(clients, self.seed)
            watchers: list[asyncio.Task[None]] = []
            try:
                clients.open()
                await self.until("the cluster is ready", clients.are_ready, at_least=START_SECONDS)
                watchers = [asyncio.create_task(self._watch_leader(clients))]
                watchers += [asyncio.create_task(self._watch_node(node, clients)) for node in self.nodes]
                clients.start(publishers=6, keyed=4, batches=1, consumers=2, readers=2)
                queue.start(publishers=2, workers=3)
                try:
                    await asyncio.sleep(seconds)
                    await self.end(clients, queue)
                except TimeoutError as error:
                    await self.end_broken(error, clients)
            finally:
                for task in watchers:
                    task.cancel()
                await asyncio.gather(*watchers, return_exceptions=True)
                await clients.close()
        history = fold(read_history(self.target / "history.jsonl"))
        wants = Wants(acknowledged_min=int(seconds * ACKNOWLEDGED_MIN_PER_SECOND), faults_min=faults_min)
        verdict = judge_history(history, wants)
        write_report(self.target, history, verdict, repeat=f"python -m chaos judge {self.target}/history.jsonl")
        return verdict

    async def _watch_leader(self, clients: Clients) -> None:
        """Who leads, by the highest term that a node knows."""
        known = ""
        while True:
            views = await asyncio.gather(*(clients.view(node) for node in self.nodes))
            told = [(view["term"], str(view["leader"])) for view in views if view is not None and view["leader"]]
            if told and max(told)[1] != known:
                known = max(told)[1]
                clients.note("info", "leader", node=known)
            await asyncio.sleep(WATCH_SECONDS)

    async def _watch_node(self, node: str, clients: Clients) -> None:
        """When the node was not ready; what did not end before the run does is ended with it."""
        count = 0
        while True:
            while await clients.is_ready(node):
                await asyncio.sleep(WATCH_SECONDS)
            name = f"{node} {SEEN} {count}"
            count += 1
            clients.note("info", "fault begins", detail=name, mode=SEEN)
            try:
                while not await clients.is_ready(node):
                    await asyncio.sleep(WATCH_SECONDS)
            finally:
                clients.note("info", "fault ends", detail=name)


def nodes_of(text: str) -> dict[str, str]:
    """Reads `NAME=URL,NAME=URL`. Raises: ValueError."""
    nodes = dict(part.strip().split("=", 1) for part in text.split(","))
    if not all(url.startswith("http://") for url in nodes.values()):
        raise ValueError(f"{text!r} is not NAME=http://HOST:PORT,...")
    return nodes


def watch(
    nodes: dict[str, str],
    *,
    service: str | None,
    seconds: float,
    faults_min: int,
    patience: float,
    seed: int | None,
    out: Path,
    console: Console,
) -> Verdict:
    """Ask these nodes for so long, and judge what was answered; the run's directory is made below `out`."""
    drawn = random.SystemRandom().getrandbits(32) if seed is None else seed
    target = out / f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{drawn:08x}"
    target.mkdir(parents=True)
    verdict = asyncio.run(
        Watch(nodes, service, target, drawn, patience, console).judged(seconds, faults_min=faults_min)
    )
    lines = [*verdict.describe(), f"seed {drawn}", f"report {target}/report.html"]
    (target / "verdict.txt").write_text("\n".join(lines) + "\n")
    for line in lines:
        console.print(line, markup=False, highlight=False, soft_wrap=True)
    return verdict
