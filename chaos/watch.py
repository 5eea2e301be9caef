"""Loads and judges a cluster that runs elsewhere, while another tool, such as Chaos Mesh, injects the faults.

Each run declares its own topics and deletes them at its end, so it can share a cluster with an application. Each shard
has its own topics, clients and history, and its clients send to the nodes of all shards.

The judge infers a fault when a node is not ready, so it can't see one that only slows a node down. For that reason, it
demands a fault only with `--faults-min`. A tool that proves its faults appends `begins NAME` and `ends NAME` to the
load file. That time counts as one fault, whatever outages it has. One that never ends does not count.
"""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from io import StringIO
from itertools import count
from pathlib import Path
from typing import Any, TextIO

from rich.console import Console

from chaos.clients.leasing import Queue
from chaos.clients.meters import Meters
from chaos.clients.workloads import PAUSE_SECONDS, TOPIC_SETTINGS, Clients
from chaos.discovery import AccessError, Credentials, Layout, UnavailableError, call, discover, group_by_shard
from chaos.judge.coverage import Requirements
from chaos.judge.history import HistoryWriter, read_history
from chaos.judge.judge import Verdict, judge_history
from chaos.judge.operations import fold
from chaos.pauses import describe_pauses
from chaos.report import write_report
from chaos.shutdown import WATCH_SECONDS, Ending

START_SECONDS = 120.0
REMOVAL_SECONDS = 20.0
REFUSALS = frozenset((400, 403, 404, 409))
ACKNOWLEDGED_MIN_PER_SECOND = 10
WARM_UP_PUBLISHES = 20
FAULT_CLASS = "not ready"
SERVICE = "service"
WORST_FIRST = ("invalid", "void", "valid")
NO_FAULT = "warning: no fault was seen. Pass --faults-min 1 to make such a run void, or --faults-min 0 to accept it."


@dataclass(frozen=True, slots=True)
class Options:
    """The options of `python -m chaos watch`, whose help describes them."""

    nodes: dict[str, str]
    service: str | None
    credentials: Credentials
    seconds: float
    faults_min: int | None
    outage_seconds_min: float
    patience: float
    seed: int
    load_file: Path | None


@dataclass(frozen=True, slots=True)
class Load:
    """The clients of one shard."""

    members: dict[str, str]
    clients: Clients
    queue: Queue
    ending: Ending

    async def end(self) -> None:
        try:
            await self.ending.end(self.clients, self.queue)
        except TimeoutError as error:
            await self.ending.end_unrecovered(error, self.clients)


class Watch:
    """One run of the load, whose histories are written below `target`."""

    def __init__(self, options: Options, target: Path, console: Console) -> None:
        self._options = options
        self._target = target
        self._console = console
        self._loads: list[Load] = []
        self._experiment: tuple[str, str] | None = None
        """The experiment that is on, and the name of its fault in the histories."""
        self._told_count = 0

    async def run(self) -> dict[str, Verdict]:
        """Returns the verdict of each shard. Raises: AccessError, or TimeoutError if the load can't start."""
        layout = await self._prepare()
        has_shards = len(layout.shards) > 1
        directories = {shard: self._target / shard if has_shards else self._target for shard in layout.shards}
        async with AsyncExitStack() as stack:
            for shard, directory in directories.items():
                directory.mkdir(exist_ok=True)
                writer = stack.enter_context(HistoryWriter(directory / "history.jsonl"))
                self._loads.append(self._make_load(layout, shard, writer))
                clients = self._loads[-1].clients
                stack.push_async_callback(clients.close)
                stack.push_async_callback(self._remove_topics, clients)
                await self._retry(partial(self._declare_topics, self._loads[-1]))
            seconds = await self._run_loads()
        required = Requirements(
            acknowledged_min=max(1, int(seconds * ACKNOWLEDGED_MIN_PER_SECOND / len(directories))),
            faults_min=self._options.faults_min or 0,
        )
        return {shard: self._judge(directory, required) for shard, directory in directories.items()}

    def _judge(self, directory: Path, required: Requirements) -> Verdict:
        history = fold(read_history(directory / "history.jsonl"))
        verdict = judge_history(history, required)
        repeat = f"python -m chaos judge {directory}/history.jsonl --faults-min {required.faults_min}"
        write_report(directory, history, verdict, repeat=repeat)
        for line in describe_pauses(history):
            self._console.print(line if directory == self._target else f"{directory.name}: {line}")
        return verdict

    async def _prepare(self) -> Layout:
        """Finds the members, and places one family of topics in each shard."""
        options = self._options
        async with options.credentials.session() as session:
            if options.nodes:
                layout = await self._retry(partial(group_by_shard, session, options.nodes))
            else:
                assert options.service is not None
                layout = await self._retry(partial(discover, session, options.service))
            for shard, members in layout.shards.items() if len(layout.shards) > 1 else ():
                url = f"{next(iter(members.values()))}/v1/families/{self._prefix(layout, shard).removesuffix('.')}"
                await self._retry(partial(call, session, "PUT", url, json={"shard": shard}))
        return layout

    async def _declare_topics(self, load: Load) -> None:
        """Raises: UnavailableError, or AccessError if the topics can't have the settings that the judge assumes."""
        clients = load.clients
        for topic in (clients.topic, clients.jobs, clients.volatile):
            path = f"/v1/topics/{topic}"
            kind, reply, _ = await clients.request("PUT", clients.any_node(), path, json=TOPIC_SETTINGS)
            if kind == "ok":
                continue
            problem = f"the topic {topic} was not created: {reply.get('detail')}"
            raise AccessError(problem) if reply.get("status") in REFUSALS else UnavailableError(problem)
        clients.declares = True

    async def _remove_topics(self, clients: Clients) -> None:
        """Deletes the run's topics, however it has ended, and names those that may be left."""
        await clients.cancel()
        left = [clients.topic, clients.jobs, clients.jobs_dead, clients.volatile]
        with suppress(TimeoutError):
            async with asyncio.timeout(REMOVAL_SECONDS):
                while left:
                    kind, reply, _ = await clients.request("DELETE", clients.any_node(), f"/v1/topics/{left[0]}")
                    if kind == "ok" or reply.get("code") == "topic_not_found":
                        left.pop(0)
                    elif reply.get("status") in REFUSALS:
                        break
                    else:
                        await asyncio.sleep(WATCH_SECONDS)
        if left:
            advice = f"If these topics exist, remove them with 'falconq topic delete': {' '.join(left)}"
            self._console.print(advice, soft_wrap=True)

    async def _retry[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Retries while the cluster is unavailable, and prints each new reason."""
        seconds = max(self._options.patience, START_SECONDS)
        deadline, reason = time.monotonic() + seconds, ""
        while True:
            try:
                return await attempt()
            except UnavailableError as error:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"the cluster was unavailable for {seconds:.0f} s: {error}") from error
                if str(error) != reason:
                    reason = str(error)
                    self._console.print(f"Waiting: {reason}", markup=False, highlight=False, soft_wrap=True)
            await asyncio.sleep(1)

    def _prefix(self, layout: Layout, shard: str) -> str:
        """Returns the prefix of the shard's topics. With several shards, it names a whole family."""
        prefix = f"judged-{self._options.seed:08x}-"
        if len(layout.shards) == 1:
            return prefix
        return f"{prefix}{list(layout.shards).index(shard)}{'.x' * layout.family_dots}."

    def _make_load(self, layout: Layout, shard: str, writer: HistoryWriter) -> Load:
        options, members = self._options, layout.shards[shard]
        # Members of different shards may have the same name.
        relays = {
            f"{other}/{name}": url
            for other, nodes in layout.shards.items()
            if other != shard
            for name, url in nodes.items()
        }
        if options.service:
            relays[SERVICE] = options.service
        clients = Clients(
            members,
            writer,
            options.seed,
            services=relays,
            prefix=self._prefix(layout, shard),
            pause_seconds=PAUSE_SECONDS * len(layout.shards),
        )
        clients.open(options.credentials)
        ending = Ending(list(members), options.patience, self._console)
        return Load(members, clients, Queue(clients, options.seed), ending)

    async def _run_loads(self) -> float:
        """Runs all clients to their end, and returns the seconds for which they were under test."""
        for load in self._loads:
            ready = f"these nodes are ready: {', '.join(load.members.values())}"
            await load.ending.until(ready, load.clients.are_ready, at_least=START_SECONDS)
        for load in self._loads:
            load.clients.start(publishers=6, keyed=4, batches=1, consumers=2, readers=2)
            load.queue.start(publishers=2, workers=3)
            Meters(load.clients).start_addresses([*([SERVICE] if self._options.service else []), *load.members])
        for load in self._loads:
            is_loaded = partial(load.clients.have_more_than, WARM_UP_PUBLISHES)
            await load.ending.until("publishes are acknowledged", is_loaded, at_least=START_SECONDS)
        watchers = [asyncio.create_task(_watch_leader(load)) for load in self._loads]
        try:
            for load in self._loads:
                for node in load.members:
                    status = await self._retry(partial(_status, load.clients, node))
                    watchers.append(asyncio.create_task(self._watch_node(load.clients, node, status["startedAt"])))
            seconds = await self._wait_for_end()
            await asyncio.gather(*(load.end() for load in self._loads))
        finally:
            for task in watchers:
                task.cancel()
            await asyncio.gather(*watchers, return_exceptions=True)
        return seconds

    async def _wait_for_end(self) -> float:
        """Announces the load, and waits until the time is up or the load file is deleted."""
        seconds, file = self._options.seconds, self._options.load_file
        start = time.monotonic()
        with file.open("w+") if file is not None else nullcontext(StringIO()) as told:
            nodes = sum(len(load.members) for load in self._loads)
            self._console.print(f"The load runs on {nodes} nodes for {seconds:g} s. Inject faults now.")
            while time.monotonic() - start < seconds and (file is None or file.exists()):
                await asyncio.sleep(WATCH_SECONDS)
                self._record_experiments(told)
            self._record_experiments(told)
        if self._experiment is not None:
            self._record("fault withdrawn", detail=self._experiment[1])
        if file is not None:
            file.unlink(missing_ok=True)
        return time.monotonic() - start

    def _record_experiments(self, told: TextIO) -> None:
        """Records the new lines of the load file, which can still be read after it is deleted."""
        for line in told:
            verb, _, name = line.strip().partition(" ")
            if self._experiment is not None:
                self._record("fault ends" if verb == "ends" else "fault withdrawn", detail=self._experiment[1])
                self._experiment = None
            if verb == "begins":
                self._told_count += 1
                self._experiment = name, f"experiment {self._told_count}"
                self._record("fault begins", detail=self._experiment[1], mode=name)

    async def _watch_node(self, clients: Clients, node: str, started_at: str) -> None:
        """Records the node's outages in every history, since all clients send to all nodes."""
        for number in count():
            while await clients.is_ready(node):
                await asyncio.sleep(WATCH_SECONDS)
            name, start = f"{clients.urls[node]} {FAULT_CLASS} {number}", time.monotonic()
            self._record("fault begins", detail=name, mode=FAULT_CLASS)
            has_restarted, is_of_experiment = False, self._experiment is not None
            try:
                while not await clients.is_ready(node) or (status := await clients.view(node)) is None:
                    await asyncio.sleep(WATCH_SECONDS)
                has_restarted, started_at = status["startedAt"] != started_at, status["startedAt"]
            finally:
                is_fault = has_restarted or time.monotonic() - start >= self._options.outage_seconds_min
                self._record("fault ends" if is_fault and not is_of_experiment else "fault withdrawn", detail=name)

    def _record(self, event: str, **fields: Any) -> None:
        for load in self._loads:
            load.clients.note("info", event, **fields)


async def _status(clients: Clients, node: str) -> dict[str, Any]:
    status = await clients.view(node)
    if status is None:
        raise UnavailableError(f"{node} does not report its status")
    return status


async def _watch_leader(load: Load) -> None:
    """Records each change of the shard's leader, going by the highest term that any member reports."""
    known = ""
    while True:
        views = await asyncio.gather(*(load.clients.view(node) for node in load.members))
        claims = [(view["term"], str(view["leader"])) for view in views if view is not None and view["leader"]]
        if claims and max(claims)[1] != known:
            known = max(claims)[1]
            load.clients.note("info", "leader", node=known)
        await asyncio.sleep(WATCH_SECONDS)


def _worst(verdicts: Sequence[Verdict]) -> str:
    return min((verdict.kind for verdict in verdicts), key=WORST_FIRST.index)


def watch(options: Options, out: Path, console: Console) -> str:
    """Loads the cluster, writes the run's directory below `out`, and returns the worst verdict of any shard."""
    target = out / f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{options.seed:08x}"
    target.mkdir(parents=True)
    verdicts = asyncio.run(Watch(options, target, console).run())
    kind = _worst(list(verdicts.values()))
    if len(verdicts) == 1:
        lines, report = [line for verdict in verdicts.values() for line in verdict.describe()], "report.html"
    else:
        lines, report = [f"{kind}: {len(verdicts)} shards"], "index.html"
        for shard, verdict in verdicts.items():
            first, *details = verdict.describe()
            lines += [f"{shard} is {first}", *details]
    lines += [f"seed {options.seed}", f"report {target}/{report}"]
    (target / "verdict.txt").write_text("\n".join(lines) + "\n")
    for line in lines:
        console.print(line, markup=False, highlight=False, soft_wrap=True)
    if options.faults_min is None and not any(verdict.faults for verdict in verdicts.values()):
        print(NO_FAULT, file=sys.stderr)  # noqa: T201
    return kind
