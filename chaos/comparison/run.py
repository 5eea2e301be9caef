"""Runs each experiment on both trees in turns, each time with a new cluster and that tree's own Python client.

The order is reversed after each pair of turns, so that a machine that gets faster or slower favours neither tree.
"""

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from rich.console import Console

from chaos.clients.workloads import Clients
from chaos.cluster.namespaces import Sandbox, command
from chaos.cluster.pods import ROOT, environment_of
from chaos.comparison.table import Comparison, Side, Turn, table
from chaos.experiment import Experiment
from chaos.judge.history import HistoryWriter, read_history
from chaos.judge.operations import fold
from chaos.local import DEFAULT_TIMEOUT, START_SECONDS, LocalCluster, entered_sandbox

TURNS_MIN, TURNS_MAX = 3, 16
"""Beyond the least number, turns go on only while the rates are too close to call. All turns count."""
PROGRAM = Path(__file__).with_name("publishers.py")
LOAD = {"publishers": "48", "batch": "1", "workers": "0"}
"""The annotations that describe the load, with their defaults."""
WATCH_SECONDS = 1.0


class UnmeasuredError(Exception):
    """A turn has given no figures."""


@dataclass(frozen=True, slots=True)
class Options:
    """The options of `python -m chaos run --against`."""

    revision: str
    seconds: float | None
    turns: int | None
    members: int
    patience: float
    seed: int
    target: Path


class TurnRun(LocalCluster):
    """One turn of the tree in `source`, in a sandbox that already exists."""

    def __init__(
        self, sandbox: Sandbox, experiment: Experiment, source: Path, options: Options, console: Console
    ) -> None:
        super().__init__(
            sandbox, [experiment], options.seed, console, options.patience, settings=DEFAULT_TIMEOUT, source=source
        )
        self._experiment = experiment
        self._source = source
        self._seconds = options.seconds

    async def run(self, target: Path) -> Turn:
        """Writes the logs into `target`. Raises: TimeoutError, UnmeasuredError."""
        experiment, fault = self._experiment, self._experiment.only_fault(self._seconds)
        with HistoryWriter(target / "history.jsonl") as writer:
            clients = Clients(self.urls, writer, self.seed, services=self.relay_urls)
            clients.open()
            try:
                async with self.running(target), self.watched(clients, [], WATCH_SECONDS):
                    term = await self._term(clients)
                    async with self._publishers(target) as (orders, reports):
                        await self._read(reports)
                        async with self.injected(experiment, experiment.name, fault, clients):
                            orders.write(b"begin\n")
                            await asyncio.sleep(fault.seconds)
                            orders.write(b"end\n")
                            figures = json.loads(await self._read(reports))
                    election_count = await self._term(clients) - term
            finally:
                await clients.close()
        if not fold(read_history(target / "history.jsonl")).faults:
            raise UnmeasuredError("the fault was not in force")
        return Turn(**figures, election_count=election_count)

    async def _term(self, clients: Clients) -> int:
        """Waits until all members are ready, and returns their term."""
        terms: list[int] = []

        async def is_known() -> bool:
            terms.extend(view["term"] for view in await asyncio.gather(*map(clients.view, self.nodes)) if view)
            return bool(terms)

        await self.until("the cluster is ready", clients.are_ready)
        await self.until("the term is known", is_known)
        return max(terms)

    async def _read(self, reports: asyncio.StreamReader) -> bytes:
        if line := await asyncio.wait_for(reports.readline(), max(self.patience, START_SECONDS)):
            return line
        raise UnmeasuredError("the publishers' process has ended")

    @asynccontextmanager
    async def _publishers(self, logs: Path) -> AsyncIterator[tuple[asyncio.StreamWriter, asyncio.StreamReader]]:
        given = self._experiment.annotations
        words = (*(given.get(name, default) for name, default in LOAD.items()), *self.client_urls.values())
        with (logs / "publishers.log").open("wb") as log:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, str(PROGRAM), *words),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=os.environ | environment_of(self._source),
            )
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            yield process.stdin, process.stdout
        finally:
            if process.returncode is None:
                process.kill()
            await process.communicate()


def _compare(experiment: Experiment, earlier: Path, options: Options, console: Console) -> Comparison:
    comparison = Comparison(experiment, Side(options.revision), Side("this tree"))
    sides = [(comparison.base, earlier, "base"), (comparison.ours, ROOT, "ours")]
    for turn in range(options.turns or TURNS_MAX):
        if turn >= (options.turns or TURNS_MIN) and not comparison.is_too_close_to_call:
            break
        for side, source, label in sides[:: -1 if turn % 2 else 1]:
            console.print(f"{experiment.name}: turn {turn + 1} of {side.name}")
            target = options.target / f"{experiment.name}-{label}-{turn + 1}"
            target.mkdir(parents=True, exist_ok=True)
            with entered_sandbox([experiment], options.members) as sandbox:
                try:
                    side.turns.append(asyncio.run(TurnRun(sandbox, experiment, source, options, console).run(target)))
                except (TimeoutError, UnmeasuredError) as error:
                    comparison.failures.append(f"in turn {turn + 1} of {side.name}, {str(error) or 'the load hung'}")
    return comparison


def run(experiments: Sequence[Experiment], options: Options, console: Console) -> bool:
    """Compares the trees under each experiment, prints the table, and returns whether all is valid. Needs root."""
    with TemporaryDirectory() as directory:
        archive = f"{directory}/source.tar"
        try:
            command("git", "-C", str(ROOT), "archive", "--output", archive, options.revision, "falconq_cluster")
        except RuntimeError as error:
            console.print(f"void: this needs a clone that has the revision {options.revision}: {error}")
            return False
        command("tar", "-x", "-f", archive, "-C", directory)
        comparisons = [_compare(experiment, Path(directory), options, console) for experiment in experiments]
    text = "\n".join(table(comparisons))
    (options.target / "controls.md").write_text(text + "\n")
    console.print(text)
    return all(comparison.kind == "valid" for comparison in comparisons)
