"""Gives each fault a new cluster and new users, so that none inherits a backoff or a handover from an earlier fault.

1. The faulty node is chosen, and all users begin there. The nodes' metrics must confirm that.
2. The busy workers get their jobs. The waiting ones get none until the fault is in force, because a worker with a write
   under way would notice the fault through that write.
3. Halfway through the fault, the leadership moves between two sound nodes. That must not make the faulty one ready.
4. After the fault, the queues are drained, which shows every job whose acknowledgement was lost.
5. The pauses are held against their limits, and the ordinary judge checks the publishers' messages.
"""

import asyncio
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

import aiohttp
from rich.console import Console

from chaos.clients.meters import Meters, NoTypeScriptError, typescript_command
from chaos.clients.workloads import Clients
from chaos.cluster.namespaces import Sandbox
from chaos.experiment import Experiment, Fault
from chaos.failover.balancer import Balancer
from chaos.failover.table import Row, table
from chaos.failover.users import TYPESCRIPT_PROGRAM, UserError, Users
from chaos.judge.coverage import Requirements
from chaos.judge.history import HistoryWriter, read_history
from chaos.judge.judge import judge_history
from chaos.judge.operations import fold
from chaos.local import DEFAULT_TIMEOUT, START_SECONDS, LocalCluster, entered_sandbox, in_background
from chaos.report import write_report

TRIES = 3
"""A run starts again if the users or the leader have moved before its fault. The last try goes on, but is void."""
SETTLE_SECONDS = 1.0
"""The users run for this long before the fault, and after the cluster has recovered."""
SPARE_SECONDS = 10.0
"""The busy workers have jobs for this much longer than the fault lasts."""
MOVE_SECONDS_MIN = 8.0
"""Only a fault that lasts this long gets a change of leader, so that the first verdicts come before it."""
WATCH_SECONDS = 0.5
REQUIRED = Requirements(acknowledged_min=10, faults_min=0, overlap_min=0)
"""The row itself checks the fault, and that each user was measured."""
USERS_REQUEST = re.compile(r'^falconq_http_requests_total\{.*route="/v1/[^"]*(?:messages|pull|ack)"', re.MULTILINE)
"""The run's own requests have other routes."""


class MisplacedError(Exception):
    """The users are not at the chosen node, or that node has another role now."""


@dataclass(frozen=True, slots=True)
class Options:
    """The options of `python -m chaos run --failover`."""

    seconds: float | None
    times: int
    members: int
    pause_max: float
    patience: float
    seed: int
    target: Path


class FailoverRun(LocalCluster):
    """One fault, in a sandbox that already exists."""

    def __init__(
        self, sandbox: Sandbox, experiment: Experiment, options: Options, console: Console, *, is_last_try: bool
    ) -> None:
        super().__init__(sandbox, [experiment], options.seed, console, options.patience, settings=DEFAULT_TIMEOUT)
        self._experiment = experiment
        self._options = options
        self._balancer = Balancer(sandbox, list(self.client_urls))
        self._node = ""
        """The faulty node."""
        self._users: Users | None = None
        self._is_last_try = is_last_try
        self._reasons: list[str] = []
        self._problems: list[str] = []

    async def run(self, name: str, typescript: list[str]) -> Row:
        """Writes the history and the report into a directory of this name. Raises: MisplacedError."""
        options, target = self._options, self._options.target / name
        target.mkdir(parents=True, exist_ok=True)
        fault = self._experiment.only_fault(options.seconds)
        deadline = asyncio.timeout(fault.seconds + 2 * (START_SECONDS + self.patience))
        with HistoryWriter(target / "history.jsonl") as writer:
            clients = Clients(self.urls, writer, self.seed, services=self.relay_urls)
            clients.open()
            try:
                async with deadline, self.running(target), self.watched(clients, [], WATCH_SECONDS):
                    await self._record(clients, typescript, target)
            except* (TimeoutError, UserError) as errors:
                clients.note("info", "not whole", detail=str(errors.exceptions[0]) or "the run has not ended in time")
            finally:
                await clients.close()
        history = fold(read_history(target / "history.jsonl"))
        verdict = judge_history(history, REQUIRED)
        row = Row(name, problems=self._problems, reasons=[*self._reasons, *verdict.reasons])
        if self._users is not None:
            row.repeat_count, row.stranded_count = self._users.repeat_count, self._users.stranded_count
        row.problems += [f"{anomaly.code}: {anomaly.summary}" for anomaly in verdict.anomalies]
        drops = [t for t, node in self._balancer.drops if node == self._node]
        row.measure(history, self._experiment, self._node, drops, options.pause_max)
        length = f" --seconds {options.seconds:g}" if options.seconds else ""
        words = f"{self._experiment.arguments} --failover{length} --members {options.members} --seed {self.seed}"
        write_report(target, history, replace(verdict, kind=row.kind), repeat=f"python -m chaos run {words}")
        (target / "verdict.txt").write_text("\n".join([row.kind, *row.describe(), ""]))
        return row

    async def _record(self, clients: Clients, typescript: list[str], logs: Path) -> None:
        experiment, balancer, leader = self._experiment, self._balancer, self.injector.leader
        assert leader is not None
        fault = experiment.only_fault(self._options.seconds)
        faulty = self.injector.select(fault.spec)
        self._node = faulty[0]
        # A Python client moves to the leader of the shard that it talks to, so relayed users begin there.
        near_leader = await self._relays_leader(clients) if experiment.is_relayed else leader
        first = near_leader if experiment.is_relayed else self._node
        others = [name for name in self.client_urls if name != first]
        urls = [self.client_urls[name] for name in (first, *others)]
        sound = next(name for name in self.nodes if name != self._node)
        users = self._users = Users(clients, urls, self.client_urls[near_leader], sound)
        meters, is_over = Meters(clients), asyncio.Event()
        await balancer.pin(first)
        async with in_background(*map(balancer.probe, self.client_urls)), users.running(typescript, logs):
            meters.start_addresses([self._node])
            await self.until("all users have begun", users.have_all_begun, at_least=START_SECONDS)
            await users.fill(fault.seconds + SPARE_SECONDS)
            await asyncio.sleep(SETTLE_SECONDS)
            used = [name for name in self.client_urls if await self._has_served_users(name)]
            if self.injector.leader != leader:
                self._reasons.append("before the fault, the leader changed")
            if used != [first]:
                self._reasons.append(f"before the fault, the users were at {', '.join(used)} instead of only {first}")
            if self._reasons and not self._is_last_try:
                raise MisplacedError(self._reasons[0])
            async with asyncio.TaskGroup() as tasks:
                async with self.injected(experiment, experiment.name, fault, clients, faulty):
                    tasks.create_task(balancer.pin(None))
                    tasks.create_task(users.feed(is_over))
                    async with in_background(self._move_leader(clients, sound, fault)):
                        await asyncio.sleep(fault.seconds)
                await self.until(f"the cluster has recovered from {experiment.name}", clients.are_ready)
                await asyncio.sleep(SETTLE_SECONDS / 2)
                # Once no more jobs come, the wait for one stranded job would look like a pause of its worker.
                users.end_measuring()
                await asyncio.sleep(SETTLE_SECONDS / 2)
                is_over.set()
            users.hurry()
            await self.until("the workers have drained their queues", users.are_drained)
            await clients.finish(self.patience)
        await self.until("the nodes have applied the same index", clients.have_converged)
        await clients.record_stored(self.nodes)

    async def _move_leader(self, clients: Clients, sound: str, fault: Fault) -> None:
        """Has another sound node lead from the middle of the fault on, unless the faulty node still leads then.

        A faulty node that was unready must stay so until this is cancelled, unless its fault comes and goes.
        """
        if fault.seconds < MOVE_SECONDS_MIN:
            return
        await asyncio.sleep(fault.seconds / 2)
        if (leader := (await clients.view(sound) or {}).get("leader")) == self._node:
            return
        to = next(name for name in self.nodes if name not in (leader, self._node))
        self._reasons.append(unmoved := f"the leadership did not move to {to}")
        was_ready = await self._balancer.is_ready(self._node)
        kind, body, _ = await clients.request("POST", sound, "/v1/cluster/leader?shard=shard-0", json={"to": to})
        if kind != "ok":
            self.console.print(f"  {sound} did not move the leadership: {body.get('detail')}")
            return
        self._reasons.remove(unmoved)
        self.console.print(f"  the leadership has moved from {leader} to {to}")
        if not was_ready and "pulse" not in fault.spec:
            while not await self._balancer.is_ready(self._node):
                await asyncio.sleep(WATCH_SECONDS)
            self._problems.append(f"{self._node} became ready again after the change of leader")

    async def _relays_leader(self, clients: Clients) -> str:
        for view in await asyncio.gather(*map(clients.view, self.relay_urls)):
            if view and view["leader"] in self.relay_urls:
                return str(view["leader"])
        raise MisplacedError("the second shard has no leader")

    async def _has_served_users(self, node: str) -> bool:
        async with aiohttp.request("GET", f"{self.client_urls[node]}/metrics") as response:
            return USERS_REQUEST.search(await response.text()) is not None


def _run_row(experiment: Experiment, name: str, options: Options, typescript: list[str], console: Console) -> Row:
    reasons = []
    for number in range(1, TRIES + 1):
        with entered_sandbox([experiment], options.members) as sandbox:
            one = FailoverRun(sandbox, experiment, options, console, is_last_try=number == TRIES)
            try:
                return asyncio.run(one.run(name, typescript))
            except MisplacedError as error:
                console.print(f"  {name} could not begin: {error}")
                reasons = [str(error)]
    return Row(name, reasons=reasons)


def run(experiments: Sequence[Experiment], options: Options, console: Console) -> bool:
    """Measures each fault, prints the table, and returns whether all rows are valid.

    Needs root. Raises: NoTypeScriptError.
    """
    rows: list[Row] = []
    with TemporaryDirectory() as directory:
        if (typescript := typescript_command(Path(directory), TYPESCRIPT_PROGRAM)) is None:
            raise NoTypeScriptError("the TypeScript client needs Node.js, and 'npm install' in clients/typescript")
        for experiment in experiments:
            for turn in range(options.times):
                name = f"{experiment.name}-{turn + 1}" if options.times > 1 else experiment.name
                rows.append(_run_row(experiment, name, options, typescript, console))
                console.print(f"{name}: {rows[-1].kind}")
    text = "\n".join([*table(rows), f"seed {options.seed}"])
    (options.target / "pauses.md").write_text(text + "\n")
    console.print(text)
    return all(row.kind == "valid" for row in rows)
